#!/usr/bin/env bash
# Checks that scripts/package can use all that scripts/install has compiled. A stand-in for cargo records how each of them
# calls it, and then fails, so nothing is compiled or installed.
set -euo pipefail
cd "$(dirname "$0")/../../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

mkdir "$work/bin"
cat >"$work/bin/cargo" <<'END'
#!/usr/bin/env bash
[ "$1" != --version ] || exec echo cargo 1.999.0
printf '%s\n' "$@" >"${0%/*}/arguments"
env -u _ -u OLDPWD -u SHLVL | sort >"${0%/*}/environment"
exit 1
END
chmod +x "$work/bin/cargo"
# The scripts look for these before they build.
for program in cc strip fusermount3 dpkg-shlibdeps; do ln -s /bin/false "$work/bin/$program"; done

# Prints a line for each unit of cargo's unit graph, with its features and its profile.
LIST_UNITS='import json, sys
for unit in json.load(sys.stdin)["units"]:
    print(unit["pkg_id"], unit["target"]["name"], unit["mode"], unit["platform"], unit["features"], unit["profile"])'

# Writes cargo's environment under the script $1, and the units that it would compile.
record() {
    local arguments
    PATH=$work/bin:$PATH DESTDIR=$work/root "scripts/$1" || true
    mv "$work/bin/environment" "$work/$1.environment"
    mapfile -t arguments <"$work/bin/arguments"
    RUSTC_BOOTSTRAP=1 cargo "${arguments[@]}" -Z unstable-options --unit-graph | python3 -c "$LIST_UNITS" | sort >"$work/$1.units"
}

fail() {
    echo "$*" >&2
    exit 1
}

record install
SOURCE_DATE_EPOCH=1700000000 record package
diff "$work"/{install,package}.environment || fail "cargo's environment differs, so build scripts may run again"
grep -q nexus-python "$work/package.units" || fail "the first build of scripts/package lacks the Python module"
differing=$(comm -23 "$work"/{install,package}.units)
[ -z "$differing" ] || fail "scripts/package compiles these with other features or another profile: $differing"
