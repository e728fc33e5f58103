"""Addresses, tokens, and servers that refuse or are gone."""

import pytest

import nexusfs


def test_the_environment_supplies_what_the_arguments_leave_out(server, monkeypatch, tmp_path):
    token_file = tmp_path / "token"
    token_file.write_text(server.token + "\n")
    with server.connect() as fs:
        fs.write_text("greeting", "hello")
    with pytest.raises(OSError, match="NEXUS_SERVER"):
        nexusfs.connect(token=server.token)
    monkeypatch.setenv("NEXUS_SERVER", server.address)
    with pytest.raises(PermissionError, match="NEXUS_TOKEN"):
        nexusfs.connect()

    monkeypatch.setenv("NEXUS_TOKEN_FILE", str(token_file))
    assert nexusfs.connect().read_text("greeting") == "hello"
    monkeypatch.setenv("NEXUS_TOKEN_FILE", str(tmp_path / "missing"))
    monkeypatch.setenv("NEXUS_TOKEN", server.token)
    assert nexusfs.connect().read_text("greeting") == "hello"
    monkeypatch.setenv("NEXUS_TOKEN", "two words")
    assert nexusfs.connect(token_file=token_file).read_text("greeting") == "hello"


def test_a_revoked_token_is_refused_and_not_shown(server):
    token = server.command("token", "create", "user:gone")
    server.command("user", "rm", "gone")
    with pytest.raises(PermissionError) as caught:
        nexusfs.connect(server.address, token)
    assert caught.value.code == "permission_denied" and token not in str(caught.value)


def test_a_viewer_and_a_read_only_connection_cannot_write(server):
    token = server.command("token", "create", "user:reader")
    server.command("grant", "reader", "viewer", "/")
    with nexusfs.connect(server.address, token) as fs, pytest.raises(PermissionError):
        fs.mkdir("denied")
    with server.connect(read_only=True) as fs, pytest.raises(OSError) as caught:
        fs.mkdir("denied")
    assert caught.value.code == "read_only"


@pytest.mark.parametrize("options", [{"timeout": -1}, {"timeout": float("nan")}, {"token_file": "also"}])
def test_invalid_options_are_refused(server, options):
    with pytest.raises(nexusfs.NexusError) as caught:
        server.connect(**options)
    assert caught.value.code == "invalid_input"


def test_a_server_that_is_gone_is_a_connection_error(own_server):
    with own_server.connect(timeout=0.2) as fs:
        own_server.process.kill()
        own_server.process.wait()
        with pytest.raises(ConnectionError) as caught:
            fs.exists("file")
        assert caught.value.code == "unavailable"
