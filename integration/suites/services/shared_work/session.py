"""An owner and two agents run git, make and SQLite in random order, with merges and undos between.

After each step the repository and the database must be whole, and each version of the owner's that somebody else has
replaced must be in the project or among its saved versions. Once both agents are undone, a ref must lead to each of
the owner's commits and stashes. The arguments are the seed and the number of steps.
"""

import collections
import random
import sys

from project import Agent, insert, new_project

AGENTS = ["one", "two"]
TEXTS = ["a.txt", "b.txt", "src/c.txt", "src/d.txt"]


class Session:
    def __init__(self, project, seed):
        self.p = project
        self.random = random.Random(seed)
        self.runs = {}
        self.branches = []
        self.number = 0
        # The content of each file that the owner was the last to write.
        self.owned = {}
        self.commits = set()
        self.counts = collections.Counter()
        project.owner(f"""mkdir src; for name in {' '.join(TEXTS)}; do seq -f "$name %g" 40 >$name; done
            printf 'out\\n*.db*\\n' >.gitignore; printf 'out: a.txt b.txt\\n\\tcat $^ >$@\\n' >Makefile; {insert('owner')}""")
        project.init_git()

    def work(self, who):
        """Returns a command that anybody may run."""
        name = self.random.choice(TEXTS)
        mark = f"{who}-{self.number}"
        edit = f"sed -i '{self.random.randint(1, 40)}s/$/ {mark}/' {name}"
        return self.random.choice([
            edit,
            edit,
            f"echo {mark} >>{name}",
            f"mkdir -p src; echo {mark} >src/{mark}.txt",
            "make -s",
            "touch Makefile; git status -s",
            f"git add {name}",
            f"{edit}; git add -A; git commit -qm {mark}",
            f"{edit}; git stash push -qm {mark}",
            f"git switch -qc {mark}",
            "git gc -q",
            insert(who),
            insert(who, crash=True),
        ])

    def damage(self):
        """Returns a command that only a careless agent runs."""
        name = self.random.choice(TEXTS)
        return self.random.choice([
            "rm -r src",
            f"mv {name} {name}.old",
            f"echo {self.number} >{name}",
            "rm -f app.db app.db-wal app.db-shm",
            "git reset -q --hard HEAD~",
            "git commit -q --amend --allow-empty -m amended",
            "git switch -q main; git branch | grep -v main | xargs git branch -qD",
            "git stash drop -q",
            "git reflog expire --expire=now --all; git gc -q --prune=now",
            "git checkout -q HEAD .; git clean -qfd",
        ])

    def files(self):
        found = [*self.p.path.glob("*.txt"), *self.p.path.glob("src/*"), *self.p.path.glob("app.db"), *self.p.path.glob("*-wal")]
        return {path.relative_to(self.p.path): path.read_bytes() for path in found}

    def owner_step(self):
        before = self.files()
        script = self.work("owner")
        self.p.owner(script, check=False)
        after = self.files()
        self.owned = {name: content for name, content in after.items() if before.get(name) != content or name in self.owned}
        for line in self.p.owner("git log --no-walk --format='%H %s' HEAD --glob='refs/stas[h]'").splitlines():
            if line.endswith(f" owner-{self.number}"):
                self.commits.add(line.split()[0])
        return script

    def agent_step(self):
        name = self.random.choice(AGENTS)
        if name not in self.runs:
            self.runs[name] = Agent(self.p, name)
        script = self.damage() if self.random.random() < 0.4 else self.work(name)
        self.runs[name](script, check=False)
        if self.random.random() < 0.1:
            self.end_run(name)
        return f"{name}: {script}"

    def end_run(self, name):
        if name in self.runs:
            self.runs.pop(name).end()

    def branch_step(self):
        name = self.random.choice(AGENTS)
        self.end_run(name)
        self.branches.append(f"try-{self.number}")
        agent = Agent(self.p, name, "--branch", self.branches[-1], *["--frozen"] * (self.number % 2))
        scripts = [self.work(name), self.work(name), self.damage()]
        for script in scripts:
            agent(script, check=False)
        agent.end()
        return f"{name} in {self.branches[-1]}: {scripts}"

    def merge_step(self):
        if not self.branches:
            return self.branch_step()
        branch = self.branches.pop(self.random.randrange(len(self.branches)))
        flags = self.random.choice([[], ["--theirs"], ["--ours"], ["--all", "--ours"], ["--markers"], ["--commits"]])
        done = self.p.nexus("merge", branch, *flags, check=False)
        assert done.returncode in (0, 1), done.stderr
        self.counts["merges"] += done.returncode == 0
        self.p.nexus("branch", "rm", branch)
        return f"merge {branch} {flags}: {done.stdout}{done.stderr}"

    def undo_step(self):
        return self.undo(self.random.choice(AGENTS), *self.random.choice([[], [], ["--last"], ["src"]]))

    def undo(self, name, *words):
        self.end_run(name)
        if name not in self.p.nexus("agent", "ls").stdout:
            return "nothing to undo"
        done = self.p.nexus("undo", "--agent", name, *words)
        self.counts["undos"] += "restored" in done.stdout
        return f"undo {name} {words}: {done.stdout}"

    def check(self):
        self.p.check_git()
        self.p.rows()
        now = self.files()
        for name, content in list(self.owned.items()):
            if now.get(name) != content:
                del self.owned[name]
                assert content in now.values() or self.p.has_saved(name, content), f"the owner's {name} is not saved"
                self.counts["replaced versions"] += 1

    def play(self, steps):
        kinds = [self.owner_step, self.agent_step, self.branch_step, self.merge_step, self.undo_step]
        history = []
        try:
            for self.number in range(steps):
                history.append(self.random.choices(kinds, [38, 42, 5, 6, 9])[0]())
                self.check()
            for name in AGENTS * 2:
                history.append(self.undo(name))
                self.check()
            reachable = self.p.owner("git rev-list --all; git stash list --format=%H")
            lost = [commit for commit in self.commits if commit not in reachable]
            assert not lost, f"no ref leads to {self.p.owner('git log --no-walk --oneline ' + ' '.join(lost), check=False) or lost}"
        except AssertionError:
            print(*(f"{number}: {step}" for number, step in enumerate(history)), sep="\n", file=sys.stderr)
            raise
        finally:
            for name in AGENTS:
                self.end_run(name)
        assert self.counts["undos"] and self.counts["replaced versions"], self.counts
        print(f"{len(self.commits)} commits and stashes of the owner's, {dict(self.counts)}")


with new_project() as started:
    print(f"seed {sys.argv[1]}", flush=True)
    Session(started, int(sys.argv[1])).play(int(sys.argv[2]))
