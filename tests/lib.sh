# shellcheck shell=bash
# Shared by the test scripts. Sourced, not run.

checkout=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

# Servers are installed in directories that are normally only on root's PATH.
export PATH="$PATH:/usr/sbin:/sbin:/usr/local/go/bin"

# Incremental compilation slows down the first build. Set it to 1 for an edit-and-test loop.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

# The directory that holds the test profile's binaries.
programs=$(cd "$checkout" && realpath -m "${CARGO_TARGET_DIR:-target}/debug")

step() { printf '\n== %s\n' "$*"; }

as_root() { if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi; }

# install_packages PACKAGE...: installs any missing Debian packages, unless POSTROAD_NO_INSTALL is
# set. Without apt-get, only lists them.
install_packages() {
    local package missing=()
    for package in "$@"; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ "${#missing[@]}" -gt 0 ] || return 0
    if [ -n "${POSTROAD_NO_INSTALL:-}" ] || ! command -v apt-get >/dev/null; then
        echo "not installing these Debian packages; tests fail without their programs: ${missing[*]}" >&2
        return 0
    fi
    step "install ${missing[*]}"
    local apt=(as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300)
    local install=("${apt[@]}" install -y --no-install-recommends "${missing[@]}")
    # The package lists may be missing or stale.
    "${install[@]}" >/dev/null 2>&1 || { "${apt[@]}" update >/dev/null && "${install[@]}" >/dev/null; }
}

# simulation ARGUMENT...: `cargo test` for the optimised simulation. tests/sim/run and
# tests/planted-bugs share this build; a planted bug is off until a test switches it on.
simulation() {
    (cd "$checkout" && cargo test --workspace --locked --config tests/sim/optimised.toml \
        --features sim/planted-bugs --test simulation "$@")
}

# Runs the crates/tools/release binary from the same build as the tests.
release() {
    (cd "$checkout" && cargo build --quiet --locked --workspace --profile test --bin release)
    "$programs/release" "$@"
}
