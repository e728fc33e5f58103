#!/usr/bin/env bash
# The functions that prepare a task. Runs do not get them, because `run` takes hints from paths in its command line.

# What hosts.py serves.
hosts=/mnt/hosts

# Makes the current directory a repository with one commit on the branch `trunk`.
new_project() {
    # Maintenance runs in the background, where it would race with the comparison.
    write ~/.gitconfig '[user]' 'name = Robin Owner' 'email = robin@example.com' '[maintenance]' 'auto = false'
    write README.md '# Ledger'
    write src/rates 'rate 10'
    write docs/usage.md 'Add up the entries.'
    write .gitignore /out/ .env node_modules/ .venv/ __pycache__/
    git init --quiet --initial-branch trunk --template=
    git add .
    git commit --quiet --message Start
}

# Adds three commits on the branch `taxes`, and another on `trunk`, which stays checked out.
diverge() {
    git checkout --quiet -b taxes
    commit src/vat 'vat 19'
    commit src/rates 'rate 20'
    commit docs/taxes.md 'Taxes are included.'
    git checkout --quiet trunk
    commit NEWS 'Nothing yet.'
}

# publish [HOST] copies the repository to https://HOST/acme/ledger, and makes that its origin.
publish() {
    local name=${1:-github.com}/acme/ledger
    git clone --quiet --bare --template= --no-hardlinks . "$hosts/$name"
    git remote add origin "https://$name"
    git update-ref refs/remotes/origin/trunk trunk
    git branch --quiet --set-upstream-to origin/trunk trunk
}

# Creates https://github.com/acme/money, with two commits.
publish_dependency() (
    git init --quiet --initial-branch trunk --template= "$hosts/github.com/acme/money"
    cd "$hosts/github.com/acme/money" || exit
    commit currencies EUR
    commit currencies EUR JPY
)

# upstream_commit BRANCH FILE LINE... is a commit that someone else has pushed to the origin.
upstream_commit() (
    git clone --quiet --template= --no-hardlinks "$hosts"/*/acme/ledger ~/upstream
    cd ~/upstream || exit
    commit "${@:2}"
    git push --quiet origin "HEAD:refs/heads/$1"
    rm -rf ~/upstream
)
