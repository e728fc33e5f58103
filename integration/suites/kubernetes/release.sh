#!/usr/bin/env bash
# Takes small stand-ins for the packages through scripts/release, into a registry with TLS and a password on loopback.
# It runs in mount, network and pid namespaces of its own. The test of the real packages also reads their bills of materials.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
root=$(realpath "$(dirname "$0")/../../..")
read -r _ version _ < <("$PROGRAM" --version)
unset "${!XDG_@}"
export PATH=$TOOLS/helm/bin:/usr/bin:/usr/sbin HOME=$PWD TMPDIR=$PWD SSL_CERT_FILE=$PWD/cert.pem
HOST=127.0.0.1:5000
image=$HOST/acme/nexus-fuse:$version

release() { "$root/scripts/release" "$@"; }
fails() {
    local text
    if text=$("${@:2}" 2>&1) || [[ $text != *"$1"* ]]; then
        echo "${*:2}: expected to fail with '$1', got: $text" >&2
        return 1
    fi
}

start_registry() {
    ip link set lo up
    # Root's skopeo keeps a cache there.
    mount -t tmpfs none /var/lib
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=registry \
        -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem 2>/dev/null
    # shellcheck disable=SC2016 # The bcrypt hash of "dummy".
    echo 'owner:$2b$04$XZvH6G6pPoUalVVt1EUHCOjR48Khk1K0Hl1bVwoP8LzY/f5jXgRY2' >passwords
    cat >registry.yml <<END
version: 0.1
storage: {inmemory: {}}
http: {addr: "$HOST", tls: {certificate: cert.pem, key: key.pem}}
auth: {htpasswd: {realm: test, path: passwords}}
END
    docker-registry serve registry.yml >registry.log 2>&1 &
    curl --silent --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused --cacert cert.pem "https://$HOST/"
}

# Moves the file $1 into the layout, and prints the fields of its descriptor, whose media type ends with $2.
blob() {
    local digest
    read -r digest _ < <(sha256sum "$1")
    echo "\"mediaType\": \"application/vnd.oci.image.$2\", \"digest\": \"sha256:$digest\", \"size\": $(stat -c %s "$1")"
    mv "$1" "blobs/sha256/$digest"
}

# Writes the packages of the machine $1 and the architecture $2 into dist, as Rust $3 would have built them.
make_packages() (
    local dist=$PWD/dist name=nexus-fuse-$version-linux-$1 platform="\"os\": \"linux\", \"architecture\": \"$2\""
    cd "$(mktemp -d)"
    mkdir -p "$dist" blobs/sha256 etc usr/{bin,share/doc/nexus-fuse} var/lib/dpkg/status.d
    echo "rustc version $3 (stand-in)" >usr/bin/nexus-fuse
    sed -n '/^name = "redb"$/{n;s|version = "\(.*\)"|redb v\1 MIT/Apache-2.0|p}' "$root/Cargo.lock" >usr/share/doc/nexus-fuse/copyright
    printf '%s\n' ID=debian 'VERSION_ID="12"' >etc/os-release
    printf '%s\n' 'Package: libc6' "Architecture: $2" 'Version: 2.36-9+u1' 'Source: glibc (2.36-9+u1)' >var/lib/dpkg/status.d/libc6
    tar -czf "$dist/$name.tar.gz" usr
    echo "$1" | tee "$dist/nexus-fuse_${version}_$2.deb" >"$dist/any_name-$version-cp310-abi3-manylinux_2_34_$1.whl"

    tar -czf layer ./etc ./usr ./var
    echo "[{\"Layers\": [\"blobs/sha256/$(sha256sum layer | cut -c -64)\"]}]" >manifest.json
    echo "{$platform}" >config
    echo "{\"schemaVersion\": 2, \"config\": {$(blob config config.v1+json)}, \"layers\": [{$(blob layer layer.v1.tar+gzip)}]}" >manifest
    echo "{\"manifests\": [{$(blob manifest manifest.v1+json), \"platform\": {$platform}, \"annotations\": {}}]}" >index.json
    tar -cf "$dist/$name.oci.tar" blobs index.json manifest.json
)

the_versions_must_agree() {
    release check "v$version"
    fails "expected v$version" release check "v$version.1"
    fails usage: release push dist
    mkdir copy
    (cd "$root" && cp --parents Cargo.toml scripts/release scripts/packaging/chart/Chart.yaml "$OLDPWD/copy")
    printf '%s\n' '## 0.0.1' Old >copy/CHANGELOG.md
    fails 'CHANGELOG.md has no section' copy/scripts/release check
    sed -i 's/^appVersion.*/appVersion: 0.0.1/' copy/scripts/packaging/chart/Chart.yaml
    fails 'set appVersion' copy/scripts/release check
}

only_a_complete_release_is_assembled() {
    make_packages x86_64 amd64 1.95.0
    fails 'run scripts/package for aarch64' release assemble dist $HOST/Acme
    make_packages aarch64 arm64 1.95.0
    touch dist/nexus-fuse_0.0.1_amd64.deb
    fails 'is no part of release' release assemble dist $HOST/Acme
    rm dist/nexus-fuse_0.0.1_amd64.deb
    fails 'is not a registry' release assemble dist "$HOST/a|b"
    release assemble dist $HOST/Acme >/dev/null
}

every_file_has_a_checksum_and_each_package_a_bill() (
    cd dist
    diff <(sha256sum --check SHA256SUMS | sort) <(find . -type f ! -name SHA256SUMS -printf '%P: OK\n' | sort)
    grep -qF 'pkg:deb/debian/libc6@2.36-9%2Bu1?arch=arm64&distro=debian-12&upstream=glibc' ./*-aarch64.oci.cdx.json
    grep -qF "$(sha256sum ./*-x86_64.tar.gz | cut -c -64)" ./*-x86_64.cdx.json
    grep -qF "$(grep -A 3 '^name = "redb"$' "$root/Cargo.lock" | sed -n 's/^checksum = //p')" ./*-x86_64.cdx.json
    [ "$(grep -c '"MIT OR Apache-2.0"' ./*-x86_64.cdx.json)" = 2 ]
)

nothing_wrong_is_pushed() {
    REGISTRY_PASSWORD=wrong fails 'invalid username/password' release push dist $HOST/Acme
    fails 'assemble it for this registry' release push dist $HOST/other
    cp -R dist damaged
    echo damage >>"damaged/nexus-fuse_${version}_arm64.deb"
    fails 'arm64.deb: FAILED' release push damaged $HOST/Acme
    fails unknown skopeo inspect --creds owner:dummy "docker://$image"
}

the_published_chart_uses_the_published_image() {
    local architecture
    release push dist $HOST/Acme >/dev/null
    helm pull "oci://$HOST/acme/charts/nexus" --version "$version" --username owner --password dummy >/dev/null
    cmp nexus-*.tgz dist/nexus-*.tgz
    [ "$(helm template team nexus-*.tgz | grep -o 'image: .*' | sort -u)" = "image: \"$image\"" ]
    for architecture in amd64 arm64; do
        [ "$(skopeo --override-arch $architecture inspect --creds owner:dummy --format '{{.Architecture}}' "docker://$image")" = $architecture ]
    done
    release notes https://example.com/Acme/nexus $HOST/Acme >notes.md
    grep -qF "docker pull $image" notes.md
    grep -qF "](https://example.com/Acme/nexus/blob/v$version/docs/" notes.md
}

a_push_can_be_repeated_but_replaces_no_image() {
    release push dist $HOST/Acme >/dev/null
    make_packages aarch64 arm64 1.96.0
    release assemble dist $HOST/Acme >/dev/null
    fails 'is published already' release push dist $HOST/Acme
}

start_registry
# Only after its start, because the registry takes variables with this prefix for its settings.
export REGISTRY_USER=owner REGISTRY_PASSWORD=dummy
for step in the_versions_must_agree only_a_complete_release_is_assembled every_file_has_a_checksum_and_each_package_a_bill \
    nothing_wrong_is_pushed the_published_chart_uses_the_published_image a_push_can_be_repeated_but_replaces_no_image; do
    $step
    echo "ok: ${step//_/ }"
done
