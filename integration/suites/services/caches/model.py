"""Takes the random steps of the views' model test on real mounts, while a thread keeps Linux's caches full.

That test compares views with a naive evaluator. This one compares each cached view with an uncached mount of the same view.
"""

import contextlib
import os
import random
import threading
import time

from daemon import Volume, command, nexus, run_case

NAMES = ["a", "b", "c", "secret", "git", "config"]
GRANTEES = ["user:ann", "user:bob", "user:*", "group:inner"]
VIEWERS = ["user:ann", "user:bob", "agent:helper"]
# The second that stat and listings may lag, and as much again for a busy machine.
LAG_S = 2


def walk(top):
    return sorted(os.path.relpath(f"{path}/{name}", top) for path, dirs, files in os.walk(top) for name in dirs + files)


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except OSError as error:
        return error.errno


def opens(top, paths):
    def inode(path, flags):
        descriptor = os.open(top / path, flags)
        try:
            return str(os.fstat(descriptor).st_ino)
        finally:
            os.close(descriptor)

    return {path: [outcome(inode, path, flags) for flags in (os.O_RDONLY, os.O_WRONLY)] for path in paths}


def shown(top, paths):
    return walk(top), {path: outcome(lambda path=path: str(os.lstat(top / path).st_ino)) for path in paths}


def change_tree(choose, top, paths, dirs):
    source, target = top / choose.choice(paths), top / choose.choice(dirs) / choose.choice(NAMES)
    steps = [lambda: source.rename(target)] * 3 + [lambda: os.link(source, target), source.unlink, source.rmdir]
    outcome(choose.choice(steps + [target.mkdir, target.touch] * 3))


def change_rights(choose, volume, paths, grants):
    if choose.random() < 0.25:
        command("--mount", volume.data, "group", choose.choice(["add", "rm"]), "inner", choose.choice(["ann", "bob"]))
    elif grants and choose.random() < 0.4:
        command("revoke", *grants.pop(choose.randrange(len(grants))))
    else:
        grantee, path = choose.choice(GRANTEES), volume.point / choose.choice(paths)
        command("grant", grantee, choose.choice(["viewer", "editor"]), path)
        grants.append((grantee, path))


def cached_views_agree_with_uncached_ones():
    choose, volume = random.Random(int(os.environ["SEED"])), Volume().mount()
    root, grants = volume.point, []
    for name in ["a/c", "b"]:
        (root / name).mkdir(parents=True)
    for user in ["ann", "bob"]:
        volume.run("user", "add", user)
    volume.run("group", "add", "inner")
    nexus("grant", "bob", "editor", root / "a")
    scope = ["--write", root / "a", "--write", root / "b", "--hide", "**/secret", "--read-only", "**/git/config"]
    volume.run("agent", "add", "helper", "--for", "bob", *scope)
    pairs = [
        [volume.add(f"{cache}{index}", "--as", viewer, "-o", f"lookupcache={cache}") for cache in ["all", "none"]]
        for index, viewer in enumerate(VIEWERS)
    ]
    probes, is_done, quiet = [], threading.Event(), threading.Lock()

    def keep_warm():
        while not is_done.wait(0.005):
            with quiet:
                for cached, _ in pairs:
                    shown(cached, probes)

    warmer = threading.Thread(target=keep_warm)
    warmer.start()
    seen = 0
    with contextlib.ExitStack() as stack:
        stack.callback(warmer.join)
        stack.callback(is_done.set)
        for step in range(int(os.environ["STEPS"])):
            paths = walk(root) or ["."]
            dirs = [".", *(path for path in paths if (root / path).is_dir())]
            probes = [os.path.normpath(f"{path}/{name}") for path in dirs[:12] for name in NAMES]
            # Every other step races with lookups. After the rest, opens must be exact at once.
            is_racing = step % 2
            with contextlib.nullcontext() if is_racing else quiet:
                if choose.random() < 0.25:
                    change_rights(choose, volume, paths, grants)
                else:
                    change_tree(choose, choose.choice([root] * 3 + [cached for cached, _ in pairs]), paths, dirs)
                # For a moment, a hidden name can lead to a file that another name makes readable.
                files = [path for path in probes if (root / path).is_file() and (root / path).stat().st_nlink == 1]
                for cached, uncached in pairs * (not is_racing):
                    found, expected = opens(cached, files), opens(uncached, files)
                    assert found == expected, (step, cached, {path: (found[path], it) for path, it in expected.items() if found[path] != it})
            deadline = time.monotonic() + LAG_S
            for cached, uncached in pairs:
                expected = shown(uncached, probes)
                seen += len(expected[0])
                while (late := time.monotonic() > deadline, found := shown(cached, probes))[1] != expected:
                    assert not late, (step, cached, set(found[0]) ^ set(expected[0]), found[1].items() ^ expected[1].items())
    assert seen > 50, seen
    volume.finish(*(point for pair in pairs for point in pair))


run_case(globals())
