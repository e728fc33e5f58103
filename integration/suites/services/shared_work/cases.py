"""The cases of mod.rs. The argument names one."""

import sys

from project import Agent, insert, mounted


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
    p.nexus("snapshot", "restore", report["snapshots"][0])
    assert p.owner("grep -r . . | sort") == before


def takes_back_named_paths(p):
    p.owner("mkdir -p src/db docs; for name in src/a src/db/b docs/c docs/d; do seq 30 >$name; done")
    with p.agent() as agent:
        agent("sed -i 's/^2$/agent/' src/a src/db/b; echo agent >src/db/new; rm -r docs; ln -s src/a link")
    p.undo("src/db", "docs/c", "link")
    assert p.owner("find src docs link -type f -o -type l | sort", check=False).split() == ["docs/c", "src/a", "src/db/b"]
    assert p.owner("grep -rl agent src") == "src/a"
    assert any("no change to undo" in note for note in p.undo("nothing")["notes"])
    assert p.nexus("undo", "--agent", "fixer", "--mount", p.mount, "/etc", check=False).returncode != 0
    p.owner("sed -i 's/^28$/owner/' src/a")
    p.undo("src/a")
    assert p.owner("grep -rE 'agent|owner' src; ls docs").split() == ["src/a:owner", "c"]
    p.owner("sed -i 's/^2$/agent/' src/a")
    assert p.undo()["kept"] == []
    assert p.owner("ls docs; grep -rl agent src").split() == ["c", "d", "src/a"]


def keeps_the_commits_of_others_through_gc(p):
    p.init_git()
    for number, damage in enumerate([
        "git gc -q",
        "git reset -q --hard HEAD~; git reflog expire --expire=now --all; git gc -q --prune=now",
        "git commit -q --amend -m agent",
        "echo garbage | tee .git/HEAD .git/index .git/packed-refs",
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
    assert any("others have staged or committed a " in note for note in p.undo()["notes"])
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
        above = Agent(p, "other", "--write", p.mount)
        agent("rm notes")
        above.end()
    p.undo()
    assert p.read("notes") == "mine\n"


with mounted() as project:
    globals()[sys.argv[1]](project)
