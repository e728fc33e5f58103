"""The cases of mod.rs. The argument names one."""

import json
import re
import shlex
import sys

from project import Agent, insert, new_project


def separates_lines_and_brings_back_what_the_owner_wrote(p):
    p.owner("mkdir docs; echo old >docs/plan; for name in a b c d; do seq 30 >$name; done")
    with p.agent() as agent:
        agent("sed -i 's/^2$/agent/' a b c; mv d moved")
        p.owner("sed -i 's/^28$/owner/' a moved; sed -i 's/^agent$/both/' c; echo mine >>docs/plan; echo mine >docs/notes")
        agent("sed -i 's/^15$/agent/' a; rm -r docs")
    p.owner("sed -i 's/^9$/owner/' a")
    before = p.owner("grep -r . . | sort")
    lines = p.nexus("undo", "--agent", "fixer", "--dry-run").stdout.replace(f"{p.path}/", "").splitlines()
    assert p.owner("grep -r . . | sort") == before
    assert lines[:7] == [
        "would restore 6 paths from 1 run of agent fixer:",
        "  merged        a: the changes of others stay",
        "  reverted      b",
        "  moved back    d, from moved",
        "  brought back  docs/, with 2 paths in it",
        "would leave alone 1 path that others changed too:",
        "  c",
    ], lines
    report = p.undo()
    assert p.owner("grep -nE 'agent|owner|both' a b c d").split() == ["a:9:owner", "a:28:owner", "c:2:both", "d:28:owner"]
    assert (p.read("docs/plan"), p.read("docs/notes")) == ("old\nmine\n", "mine\n")
    p.take_back(report)
    assert p.owner("grep -r . . | sort") == before


def takes_back_named_paths(p):
    p.owner("mkdir -p src/db docs; for name in src/a src/db/b docs/c docs/d; do seq 30 >$name; done")
    with p.agent() as agent:
        agent("sed -i 's/^2$/agent/' src/a src/db/b; echo agent >src/db/new; rm -r docs; ln -s src/a link")
    p.undo("src/db", "docs/c", "link")
    assert p.owner("find src docs link -type f -o -type l | sort", check=False).split() == ["docs/c", "src/a", "src/db/b"]
    assert p.owner("grep -rl agent src") == "src/a"
    assert any("no change to undo" in note for note in p.undo("nothing")["notes"])
    assert p.nexus("undo", "--agent", "fixer", "src", "/etc", check=False).returncode != 0
    p.owner("sed -i 's/^28$/owner/' src/a")
    p.undo("src/a")
    assert p.owner("grep -rE 'agent|owner' src; ls docs").split() == ["src/a:owner", "c"]
    p.owner("sed -i 's/^2$/agent/' src/a")
    assert p.undo()["kept"] == []
    assert p.owner("ls docs; grep -rl agent src").split() == ["c", "d", "src/a"]

    # What was moved aside stays while its old path, which is not named, is taken.
    with p.agent() as agent:
        agent("mv src/a aside; echo new >src/a; mv docs old; mkdir docs; echo new >docs/y")
    assert p.undo("aside", "old")["kept"]
    assert p.owner("grep owner aside; ls docs; ls old").split() == ["owner", "y", "c", "d"]
    p.undo("src/a")
    assert p.owner("test ! -e aside; grep owner src/a") == "owner"


def keeps_the_commits_of_others_through_gc(p):
    p.init_git()
    for number, damage in enumerate([
        "git gc -q",
        "git reset -q --hard HEAD~; git reflog expire --expire=now --all; git gc -q --prune=now",
        "git commit -q --amend -m agent",
        "echo garbage | tee .git/HEAD .git/index .git/packed-refs",
        "for file in $(find .git -path '*/reftable/*'); do echo garbage >$file; done",
        "git refs migrate --ref-format=reftable || git refs migrate --ref-format=files || true",
        "rm -rf .git",
    ]):
        with p.agent() as agent:
            commit = p.owner(f"echo mine >b{number}; git add -A; git commit -qm mine; git rev-parse HEAD")
            agent(damage)
        assert p.undo()["kept"] == [], damage
        p.check_git()
        assert p.owner("git rev-parse HEAD; git status -s") == commit, damage

    # The owner's own gc removes the commits of a branch that the agent has deleted.
    commit = p.owner("git switch -qc side; git commit -q --allow-empty -m side; git switch -q main; git rev-parse side")
    with p.agent() as agent:
        agent("git branch -qD side")
    p.owner("git reflog expire --expire=now --all; git gc -q --prune=now")
    p.undo()
    p.check_git()
    assert p.owner("git rev-parse side") == commit

    # The owner does not notice that the agent has dropped a commit, and goes on.
    dropped = p.owner("git rev-parse HEAD")
    with p.agent() as agent:
        agent("git reset -q --hard HEAD~")
    commit = p.owner("git commit -q --allow-empty -m later; git rev-parse HEAD")
    report = p.undo()
    assert report["kept"] == [".git/refs/heads/main"] and any("refs/nexus-undo/" in note for note in report["notes"]), report
    assert p.owner("git rev-parse HEAD") == commit and dropped in p.owner("git rev-list --all")


def sets_back_refs_and_the_index(p):
    p.owner("echo 1 >a")
    p.init_git()
    p.owner("git tag -a -m v1 v1; git pack-refs --all")
    refs = p.owner("git for-each-ref; git symbolic-ref HEAD")
    with p.agent() as agent:
        agent("echo agent >>a; git commit -qam agent; git tag -d v1; git tag -a -m v2 v2")
        p.owner("touch sql.py; git status -s; echo mine >b; git add b")
        agent("git switch -qc work/next; echo agent >c; git add c; git commit -qm agent c; git pack-refs --all")
    p.owner("touch sql.py; git status -s")
    assert p.undo()["kept"] == []
    p.check_git()
    assert p.owner("git for-each-ref; git symbolic-ref HEAD") == refs
    assert p.owner("git status -s") == "A  b"

    with p.agent() as agent:
        agent("echo agent >>a")
    p.owner("git add a")
    assert any("git has a version of a that was staged" in note for note in p.undo()["notes"])
    p.owner("git add a")

    # The owner commits in the branch that the agent has made.
    with p.agent() as agent:
        agent("git switch -qc work; echo agent >>a; git commit -qm agent a")
    commit = p.owner("git commit -qm mine; git rev-parse HEAD")
    assert p.undo()["kept"] == [".git/HEAD", ".git/refs/heads/work"]
    p.check_git()
    assert (p.owner("git rev-parse HEAD"), p.read("a")) == (commit, "1\n")


def keeps_stashes(p):
    p.owner("echo 1 >a")
    p.init_git()
    stash = "echo {0} >a; git stash push -qm {0}".format
    with p.agent() as agent:
        p.owner(stash("first"))
        agent(stash("agent"))
        p.owner(stash("second"))
        agent("git stash clear; git reflog expire --expire=now --all; git gc -q --prune=now")
        p.owner(stash("third"))
    assert p.undo()["kept"] == []
    p.check_git()
    stashes = p.owner("git stash list --format=%s").replace("On main: ", "").split()
    assert stashes == ["third", "second", "first"], stashes
    assert p.owner("git show stash:a 'stash@{2}:a'").split() == ["third", "first"]


def covers_bare_repositories_and_worktrees(p):
    p.owner("printf '/hub\\n/tree\\n/own\\n' >.gitignore")
    p.init_git()
    p.owner("git clone -q --bare . hub; git worktree add -q tree -b side")
    side = p.owner("git rev-parse side")
    with p.agent() as agent:
        agent("cd tree; echo agent >x; git add x; git commit -qm agent; git push -q ../hub side; git init -q ../own")
        commit = p.owner("git -C tree status -s; git commit -q --allow-empty -m mine; git push -q hub main; git rev-parse HEAD")
        agent("git -C hub gc -q; git -C hub config core.hooksPath /tmp")
    assert p.undo()["kept"] == []
    for repository in (".", "hub", "tree"):
        p.check_git(repository)
    assert p.owner("git -C hub for-each-ref --format='%(objectname) %(refname)'") == f"{commit} refs/heads/main"
    assert p.owner("git -C tree rev-parse HEAD; git -C tree status -s") == side
    assert "hooksPath" not in p.read("hub/config") and not (p.path / "own").exists()


def treats_a_database_as_a_unit(p):
    for mode in ("wal", "delete"):
        name = f"{mode}.db"
        with p.agent() as agent:
            p.owner(insert("owner", name, mode))
            agent(insert("agent", name, mode, crash=True))
        assert p.undo("--last")["kept"] == []
        assert p.rows(name) == ["owner"]

        # The owner's row is only in the log, which the agent's pages lie under.
        with p.agent() as agent:
            agent(insert("agent", name, mode))
        p.owner(insert("owner", name, mode, crash=True))
        assert p.undo("--last")["kept"] == [name]
        assert p.rows(name) == ["owner", "agent", "owner"]

        with p.agent("cleaner") as agent:
            p.owner(insert("owner", name, mode, crash=True))
            agent(f"rm {name}*")
        assert p.undo(name="cleaner")["kept"] == []
        assert p.rows(name) == ["owner", "agent", "owner", "owner"]


def makes_a_build_start_again(p):
    p.owner("seq 30 >src; printf 'out: src\\n\\tcp src out\\n' >Makefile")
    for edit in ("true", "sed -i 's/^28$/owner/' src"):
        with p.agent() as agent:
            agent("sed -i 's/^2$/agent/' src")
        p.owner(f"{edit}; make -s")
        p.undo()
        p.owner("make -s")
        assert "agent" not in p.read("out")


def of_two_agents_works_in_either_order(p):
    for order in (["one", "two"], ["two", "one"]):
        original = p.owner("seq 30 | tee a")
        for name, line in (("one", 2), ("two", 28), ("one", 15)):
            with p.agent(name) as agent:
                agent(f"sed -i 's/^{line}$/{name}/' a")
        assert p.undo(name=order[0])["kept"] == []
        assert order[0] not in p.read("a") and order[1] in p.read("a")
        assert p.undo(name=order[1])["kept"] == []
        assert p.owner("cat a") == original


def merges_in_a_zone(p):
    p.path, app = p.mount, p.path
    p.nexus("share", app)
    p.path = app
    separates_lines_and_brings_back_what_the_owner_wrote(p)
    p.owner("rm -r a b c moved")
    p.nexus("agent", "rm", "fixer")
    p.init_git()
    with p.agent("other") as agent:
        commit = p.owner("git commit -q --allow-empty -m mine; git rev-parse HEAD")
        agent("git commit -q --allow-empty -m agent; git gc -q")
    p.undo(name="other")
    p.check_git()
    assert p.owner("git rev-parse HEAD") == commit


def follows_a_repository_that_is_renamed_or_cloned(p):
    p.owner("printf '/hub\\n/tmp\\n/lib\\n' >.gitignore")
    p.init_git()
    commit = "git -c user.name=Dev -c user.email=dev@example.invalid commit -q --allow-empty -m"
    with p.agent() as agent:
        agent(f"git init -q tmp; cd tmp; {commit} agent")
        p.owner(f"mv tmp lib; cd lib; {commit} mine; cd ..; git clone -q --bare . hub")
        agent("git push -q hub main:new main:refs/tags/new")
    p.undo()
    p.check_git("lib")
    assert p.owner("git -C lib log --format=%s").split() == ["mine", "agent"]
    assert p.owner("git -C hub for-each-ref --format='%(refname)'") == "refs/heads/main"

    with p.agent("other") as agent:
        mine = p.owner(f"{commit} mine; git push -q hub main; git -C hub gc -q; git rev-parse HEAD")
        agent(f"git clone -q hub /tmp/clone; cd /tmp/clone; {commit} agent; git push -q")
    p.undo(name="other")
    assert p.owner("git -C hub rev-parse main") == mine


def leaves_what_others_have_built_on_in_git(p):
    p.owner("echo /tree >.gitignore; echo 1 >a")
    p.init_git()
    p.owner("git worktree add -q tree -b side; echo 2 | tee a >tree/a; git -C tree commit -qam side; echo 3 >a; git commit -qam main")
    p.owner("git merge -q side", check=False)
    with p.agent() as agent:
        agent("echo 4 >a; git commit -qam merged; git -C tree switch -qc work")
    heads = p.owner("for dir in . tree; do git -C $dir commit -q --allow-empty -m mine; git -C $dir rev-parse HEAD; done")
    p.undo()
    p.check_git()
    assert not (p.path / ".git/MERGE_HEAD").exists()
    assert p.owner("git rev-parse HEAD; git -C tree rev-parse HEAD") == heads


def does_not_repeat_what_it_has_done(p):
    p.owner("seq 30 | tee a >b")
    for script in ("sed -i 's/^2$/agent/' a b", "sed -i 's/^[12]5$/agent/' a"):
        with p.agent() as agent:
            agent(script)
    p.owner("sed -i '15s/.*/both/' a")
    assert p.undo()["kept"] == ["a"]
    with p.agent("other") as agent:
        agent("sed -i 's/^2$/other/' b; echo 1 >c")
    with p.agent("third") as agent:
        agent("echo 2 >c")
    assert p.undo(name="other")["kept"] == ["c"]
    p.owner("sed -i 's/^2$/other/' b")
    p.undo(name="third")
    assert p.undo(name="other")["kept"] == []
    assert "other" in p.read("b") and not (p.path / "c").exists()


def works_beside_a_run_on_a_directory_above(p):
    with p.agent() as agent:
        p.owner("echo mine >notes")
        p.path, app = p.mount, p.path
        above = Agent(p, "other")
        p.path = app
        agent("rm notes")
        above.end()
    p.undo()
    assert p.read("notes") == "mine\n"


def last_run(p):
    return str(json.loads(p.nexus("runs", "--json").stdout)[-1]["number"])


def follow_advice(p, said, word):
    """Runs the command that a report suggests."""
    command = next(command for command in re.findall(r"`nexus-fuse ([^`]+)`", said) if word in command)
    return p.nexus(*shlex.split(command)).stdout


def keeps_the_branch_that_the_owner_is_on(p):
    p.owner("echo /tree >.gitignore")
    p.init_git()
    with p.agent() as agent:
        agent("git branch work; git branch other; git branch unused")
    p.owner("git switch -q work; git worktree add -q tree other")
    assert p.undo()["kept"] == [".git/refs/heads/other", ".git/refs/heads/work"]
    p.owner("git log; git -C tree log; ! git rev-parse -q --verify unused; git switch -q main; git branch unused")
    assert p.undo()["kept"] == [".git/refs/heads/other"]
    assert p.owner("git branch --format='%(refname:short)'").split() == ["main", "other", "unused"]

    with p.agent("second") as agent:
        agent("git switch -q unused")
    p.owner("git branch -qD main")
    assert p.undo(name="second")["kept"] == [".git/HEAD"]
    p.owner("git log")


def takes_exactly_the_run_that_was_named(p):
    p.owner("seq 30 | tee a b >both")
    p.init_git()
    for order in ([0, 1, 2], [1, 2, 0], [2, 0, 1]):
        numbers = []
        for number, name in enumerate(["a", "b", "a"]):
            with p.agent() as agent:
                agent(f"sed -i 's/^{number * 10 + 2}$/run{number}/' {name} both; echo run{number} >new{number}; git tag run{number}")
            numbers.append(last_run(p))
        left = {f"run{number}" for number in order}
        for number in order:
            p.nexus("undo", "--run", numbers[number])
            left.remove(f"run{number}")
            assert sorted(p.owner("git tag; grep -hs ^run a b both new?", check=False).split()) == sorted([*left] * 4), order
    for name in "ab":
        with p.agent("plain") as agent:
            agent(f"echo changed >{name}")
        numbers.append(last_run(p))
    p.nexus("undo", "--run", numbers[-2])
    assert p.owner("git status -s") == "M b"
    p.undo(name="plain")
    assert p.owner("git status -s") == ""


def that_does_nothing_leaves_the_record(p):
    p.owner("seq 30 >a")
    p.init_git()
    with p.agent() as agent:
        agent("sed -i 's/^2$/agent/' a")
    p.owner("git branch other; git commit -qam wip; git switch -q other")
    assert "nothing to restore" in p.nexus("undo").stdout
    p.owner("git switch -q main")
    assert "+agent" in p.nexus("diff").stdout
    with p.agent():
        pass
    assert "+agent" in follow_advice(p, p.nexus("diff").stderr, "--run")
    follow_advice(p, p.nexus("undo").stdout, "--run")
    assert "agent" not in p.read("a")


def can_be_forced_and_any_version_can_be_shown(p):
    p.owner(f"echo '*.db*' >.gitignore; echo first >a; mkdir dir; echo old >dir/b; {insert('owner')}")
    p.init_git()
    with p.agent() as agent:
        agent("echo agent >a")
        p.owner("echo second >a")
        agent("echo again >a")
    p.owner("echo last >a")
    versions = [p.nexus("show", "--version", str(one["version"]), "a").stdout for one in json.loads(p.nexus("show", "--json", "a").stdout)]
    assert "".join(versions).split() == ["first", "agent", "second", "again"]
    said = p.nexus("undo").stdout
    assert follow_advice(p, said, "show") == "first\n" and p.read("a") == "last\n"
    follow_advice(p, said, "--force")
    assert p.read("a") == "first\n" and p.has_saved("a", b"last\n")
    for words in (["show", "missing"], ["show", "--version", "9", "a"], ["undo", "--force"]):
        assert p.nexus(*words, check=False).returncode != 0, words

    # Whichever of the database's files each side has changed, all go back.
    for agent_crashes, owner_crashes in ((False, True), (True, False)):
        with p.agent() as agent:
            agent(insert("agent", crash=agent_crashes))
        p.owner(insert("later", crash=owner_crashes))
        report = json.loads(p.nexus("undo", "--json", "--force", "app.db").stdout)
        assert (report["kept"], p.rows()) == ([], ["owner"])
    p.take_back(report)
    assert p.rows() == ["owner", "agent", "later"]

    first = p.owner("git rev-parse HEAD")
    with p.agent() as agent:
        agent("echo agent | tee dir/b >dir/new; git commit -qam agent")
    mine = p.owner("echo mine | tee dir/b dir/new >dir/mine; git commit -qam mine; git rev-parse HEAD")
    p.nexus("undo", "--force", "dir", ".git")
    p.check_git()
    assert p.owner(f"git cat-file -e {mine}; git rev-parse HEAD; git status -s; cat dir/b").split() == [first, "??", "dir/mine", "old"]


def brings_back_what_was_moved_aside_and_cleared_away(p):
    p.owner("mkdir src; echo 1 | tee a >src/b")
    p.init_git()
    p.owner("echo mine | tee -a a src/b")
    with p.agent() as agent:
        agent("mv a a.bak; mv src src.bak; mkdir src; echo rewritten | tee a >src/b")
    p.owner("git clean -fdq")
    p.undo()
    assert p.owner("cat a src/b").split() == ["1", "mine"] * 2


def goes_by_content_and_not_by_time(p):
    p.owner("echo '*.bin' >.gitignore; echo old | tee touched.bin >forged.bin")
    p.init_git()
    forge = "time=$(stat -c %y {0}); echo {1} 1<>{0}; touch -d \"$time\" {0}".format
    with p.agent() as agent:
        agent("echo new | tee touched.bin >forged.bin")
    p.owner(f"touch touched.bin; {forge('forged.bin', 'own')}")
    assert p.undo()["kept"] == ["forged.bin"]
    assert p.owner("cat touched.bin forged.bin").split() == ["old", "own"]
    with p.agent("other", "--branch", "try") as agent:
        agent(forge("touched.bin", "try"))
    p.nexus("merge", "try", "touched.bin")
    assert p.read("touched.bin") == "try\n"


def to_a_checkpoint_includes_mapped_pages(p):
    (p.path / "map.py").write_text("""import mmap, sys
with open("data", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
    for line in sys.stdin:
        mapped[:3] = line[:3].encode()
        print(flush=True)
""")
    p.owner("echo old >data")
    with p.agent() as agent:
        agent("mkfifo /tmp/in /tmp/out; python3 map.py <>/tmp/in 1<>/tmp/out 2>&1 &")
        agent("echo one >/tmp/in; read </tmp/out")
        p.nexus("checkpoint", last_run(p))
        agent("echo two >/tmp/in; read </tmp/out")
        p.nexus("undo", "--to", "1")
    assert p.read("data") == "one\n"


def of_an_agent_can_be_limited_to_one_project(p):
    projects = [p.path, p.mount / "site"]
    projects[1].mkdir()
    for p.path in projects:
        with p.agent() as agent:
            agent("echo agent >new")
    p.undo("--here")
    assert [(project / "new").exists() for project in projects] == [True, False]


def of_commits_keeps_what_the_owner_committed_meanwhile(p):
    p.owner("seq 30 >a")
    p.init_git()
    for number, (first, flags) in enumerate([("git add a", []), ("true", []), ("true", ["--frozen"])]):
        with p.agent("fixer", "--branch", f"try {number}", *flags) as agent:
            agent(f"sed -i '2s/$/ agent{number}/' a; {first}")
            p.owner(f"sed -i '28s/$/ mine{number}/' a; echo mine >new{number}; git add -A; git commit -qm mine; git gc -q")
            agent("git commit -qm agent a; git fsck --strict")
        p.owner(p.nexus("merge", f"try {number}", "--commits").stdout.splitlines()[-1] + " --no-edit")
        assert f"agent{number}" in p.read("a") and f"mine{number}" in p.read("a") and p.read(f"new{number}")


def never_drops_what_the_owner_wrote_after_the_branch_began(p):
    p.owner("mkdir src spare; seq 30 | tee a >src/b; echo mine >spare/b")
    p.init_git()
    with p.agent("fixer", "--branch", "try") as agent:
        agent("cp a /tmp/seen")
        p.owner("sed -i 's/^28$/owner/' a; echo mine >notes; rm -r src; mv spare src; touch src/new")
        agent("sed 's/^2$/agent/' /tmp/seen | tee a >src/b; git clean -fdq")
    assert "conflict\tsrc/b" in p.nexus("merge", "try", check=False).stdout
    p.nexus("merge", "try", "--ours")
    assert "owner" in p.read("a") and p.read("notes") == p.read("src/b") == "mine\n"


def from_a_frozen_branch_lets_the_owner_switch(p):
    p.owner("seq 30 >a; echo 1 >b; echo /build >.gitignore; mkdir build; echo built >build/out")
    p.init_git()
    with p.agent("fixer", "--branch", "try", "--frozen") as agent:
        p.owner("git switch -qc other; git rm -q b; echo 1 >c; sed -i 's/^28$/owner/' a; git add -A; git commit -qm other")
        agent("""[ "$(git branch --show-current; git status -s; cat b build/out)" = $'main\\n1\\nbuilt' ]""")
        agent("sed -i 's/^2$/agent/' a; git commit -qam agent")
    assert p.nexus("diff", "try", "--name-status").stdout == "M\ta\n"
    p.nexus("merge", "try")
    assert p.owner("grep -E 'agent|owner' a; git status -s").split() == ["agent", "owner", "M", "a"]


def is_needed_before_commits_and_stashes_can_go(p):
    p.owner("echo 1 >a; mkdir api; echo 1 >api/a")
    top = p.path
    for p.path in (top / "api", top):
        p.init_git()
    scripts = {
        "inner": "cd api; git switch -qc feature; echo work >>a; git commit -qam work; git switch -q main; git gc -q",
        "stashed": "echo work >>a; git stash -q",
        "tagged": "git tag work $(git commit-tree -m work HEAD^{tree})",
    }
    for name, script in scripts.items():
        with p.agent("fixer", "--branch", name) as agent:
            agent(script)
        assert p.nexus("branch", "rm", "--if-merged", name, check=False).returncode == 1, name
    p.nexus("merge", "inner", "--commits")
    p.nexus("branch", "rm", "--if-merged", "inner")
    assert p.owner("git -C api log -1 --format=%s refs/nexus/inner") == "work"


def refuses_a_repository_that_it_would_damage(p):
    p.init_git()
    for name, script, why in [
        ("dangling", f"echo {'1' * 40} >.git/refs/heads/main", "an object that the repository lacks"),
        ("headless", "rm .git/HEAD", "no longer lead to a commit"),
    ]:
        with p.agent("fixer", "--branch", name) as agent:
            agent(script)
        assert why in p.nexus("merge", name, "--all", "--theirs", check=False).stderr
        p.check_git()


with new_project() as project:
    globals()[sys.argv[1]](project)
