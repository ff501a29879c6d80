#!/usr/bin/env bash
# Installs what building and testing need, where it is missing.
#
#   scripts/deps.sh build        compilers for RocksDB
#   scripts/deps.sh build test   also the block clients that the tests drive
#   scripts/deps.sh system       the databases, proxies and other servers of the system tests
#   scripts/deps.sh --list ...   only prints what is missing
#   scripts/deps.sh ceph         Ceph, which only the benchmark runs
#   scripts/deps.sh nextest      cargo-nextest, which runs the tests
#   scripts/deps.sh deny         cargo-deny, which checks licences and advisories
#   scripts/deps.sh cbindgen     cbindgen, which generates the C header
#   scripts/deps.sh machete      cargo-machete, which finds unused dependencies
#
# Debian packages are installed as root or with a sudo that asks nothing; otherwise the line to run is
# printed. A missing test tool is an error only with TIDEWATER_REQUIRE_TOOLS=1: elsewhere its tests are
# skipped. The cargo tools come from conda-forge or are compiled; where they cannot be had, as without a
# network, `make test` stops, and `make lint` leaves those checks out unless that variable is set.
set -euo pipefail

list=no
if [ "${1:-}" = --list ]; then
  list=yes
  shift
fi

# cargo_tool NAME: whether `cargo NAME` is there, or could be installed.
cargo_tool() {
  ! cargo "$1" --version >/dev/null 2>&1 || return 0
  if [ $list = yes ]; then
    echo "cargo-$1"
    return 0
  fi
  if prefix=$("$(dirname "$0")/conda-package.sh" "cargo-$1" "cargo-$1"); then
    mkdir -p "${CARGO_HOME:-$HOME/.cargo}/bin"
    ln -sf "$prefix/bin/cargo-$1" "${CARGO_HOME:-$HOME/.cargo}/bin/"
    return 0
  fi
  echo "installing: cargo-$1 (cargo install --locked cargo-$1)" >&2
  # Apart from the workspace: it must not use its target folder and RocksDB's variables.
  if env -u CARGO_TARGET_DIR cargo install --quiet --locked "cargo-$1" >&2; then return 0; fi
  echo "cargo-$1 could not be installed" >&2
  return 1
}

# The header's text depends on the version. Debian 12 has this one for its browsers, which saves compiling it.
install_cbindgen() {
  local version=0.29.4 prefix=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}/cbindgen/usr
  is_installed() { [ "$("$prefix/bin/cbindgen" --version 2>/dev/null)" = "cbindgen $version" ]; }
  is_installed || "$(dirname "$0")/unpack-packages.sh" cbindgen cbindgen-web >/dev/null || true
  is_installed || env -u CARGO_TARGET_DIR cargo install --quiet --locked --debug --force --root "$prefix" "cbindgen@$version" >&2
}

# package, then a command or file that shows it is there
build_needs='
g++ g++
clang clang
libclang-dev /usr/lib/llvm-*/lib/libclang*.so*
make make
'
test_needs='
fio fio
libnbd-bin nbdcopy
libnbd-bin nbdinfo
libnbd-bin nbdfuse
qemu-utils qemu-img
xz-utils xz
bzip2 bzip2
zstd zstd
openssl openssl
e2fsprogs mkfs.ext4
xfsprogs mkfs.xfs
fdisk sfdisk
procps pgrep
btrfs-progs mkfs.btrfs
fuse3 fusermount3
iproute2 ip
nftables nft
faketime /usr/lib/*/faketime/libfaketimeMT.so.1
python3 python3
git git
pkgconf pkg-config
libjson-perl /usr/share/perl5/JSON.pm
libjson-xs-perl /usr/lib/*/perl5/*/JSON/XS.pm
'
system_needs='
systemd systemd-analyze
postgresql /usr/lib/postgresql/*/bin/postgres
postgresql /usr/lib/postgresql/*/bin/pgbench
redis-server redis-server
dnsmasq-base dnsmasq
haproxy haproxy
prometheus promtool
influxdb influxd
'
ceph_needs='
ceph-mon ceph-mon
ceph-osd ceph-osd
ceph-base monmaptool
ceph-common rbd
libgoogle-perftools4 /usr/lib/*/libtcmalloc.so.4
'
cost_needs='
valgrind valgrind
'
libnbd_needs='
python3-libnbd /usr/lib/python3/dist-packages/nbd.py
'
wheel_needs='
python3-venv /usr/lib/python3*/ensurepip
'
lint_needs='
shellcheck shellcheck
npm npx
libperl-critic-perl perlcritic
python3 python3
'
package_needs='
binutils strip
patchelf patchelf
'
rpm_needs='
rpm rpmbuild
'
image_needs='
ca-certificates /usr/share/ca-certificates/mozilla
curl curl
jq jq
e2fsprogs mkfs.ext4
xfsprogs mkfs.xfs
'
kubernetes_needs='
iproute2 ip
openssl openssl
postgresql /usr/lib/postgresql/*/bin/pgbench
procps pgrep
python3 python3
qemu-utils qemu-io
tzdata /usr/share/zoneinfo/UTC
'
container_needs='
git git
iproute2 ip
mmdebstrap mmdebstrap
procps pgrep
systemd-container systemd-nspawn
'
proxmox_needs='
libanyevent-perl /usr/lib/*/perl5/*/AnyEvent.pm
libclone-perl /usr/lib/*/perl5/*/Clone.pm
libdevel-cycle-perl /usr/share/perl5/Devel/Cycle.pm
libfile-chdir-perl /usr/share/perl5/File/chdir.pm
libfilesys-df-perl /usr/lib/*/perl5/*/Filesys/Df.pm
liblinux-inotify2-perl /usr/lib/*/perl5/*/Linux/Inotify2.pm
libmime-base32-perl /usr/share/perl5/MIME/Base32.pm
libnet-dbus-perl /usr/lib/*/perl5/*/Net/DBus.pm
libnet-ip-perl /usr/share/perl5/Net/IP.pm
libnetaddr-ip-perl /usr/lib/*/perl5/*/NetAddr/IP.pm
libposix-strptime-perl /usr/lib/*/perl5/*/POSIX/strptime.pm
libstring-shellquote-perl /usr/share/perl5/String/ShellQuote.pm
libwww-perl /usr/share/perl5/LWP.pm
libxml-libxml-perl /usr/lib/*/perl5/*/XML/LibXML.pm
libyaml-libyaml-perl /usr/lib/*/perl5/*/YAML/XS.pm
'
browser_needs='
chromium chromium
chromium-driver chromedriver
fonts-dejavu-core /usr/share/fonts/truetype/dejavu
'

is_there() {
  case $1 in
    /*) compgen -G "$1" >/dev/null ;;
    *) PATH="$PATH:/usr/sbin:/sbin" command -v "$1" >/dev/null ;;
  esac
}

unavailable() {
  [ "${TIDEWATER_REQUIRE_TOOLS:-}" = 1 ] || return 0
  echo "error: $1 could not be installed, and TIDEWATER_REQUIRE_TOOLS is set" >&2
  exit 1
}

declare -A conda_specs=([helm]='kubernetes-helm=4' [ruff]='ruff=0.16' [mypy]='mypy=2')
missing=()
required=no
for set in "$@"; do
  case $set in
    nextest | deny | machete)
      cargo_tool "$set" || unavailable "cargo-$set"
      continue
      ;;
    cbindgen)
      [ $list = yes ] || install_cbindgen || unavailable cbindgen
      continue
      ;;
    helm | ruff | mypy)
      [ $list = yes ] || is_there "$set" || "$(dirname "$0")/conda-package.sh" "$set" "${conda_specs[$set]}" >/dev/null || unavailable "$set"
      continue
      ;;
  esac
  if [ "$set" = system ] && [ $list = no ] && ! is_there weed; then
    "$(dirname "$0")/conda-package.sh" seaweedfs 'seaweedfs>=4.18' >/dev/null ||
      echo "missing: SeaweedFS, for the S3 tests (install micromamba, or put weed on the PATH)" >&2
  fi
  needs=${set}_needs
  while read -r package sign; do
    [ -n "$package" ] || continue
    if ! is_there "$sign"; then
      missing+=("$package")
      if [ "$set" = build ] || [ "${TIDEWATER_REQUIRE_TOOLS:-}" = 1 ]; then required=yes; fi
    fi
  done <<<"${!needs}"
done
[ ${#missing[@]} -gt 0 ] || exit 0

mapfile -t missing < <(printf '%s\n' "${missing[@]}" | sort -u)
if [ $list = yes ]; then
  printf '%s\n' "${missing[@]}"
  exit 0
fi

# Debian starts a server when it is installed, but the tests start their own. A server that was already
# installed is left alone.
services=()
for package in "${missing[@]}"; do
  case $package in
    haproxy | influxdb | postgresql | prometheus | redis-server)
      [ -e "/lib/systemd/system/$package.service" ] || services+=("$package")
      ;;
  esac
done

# disable_services [sudo -n]
disable_services() {
  for service in "${services[@]}"; do
    if [ -d /run/systemd/system ]; then
      "$@" systemctl disable --now "$service"
    else
      "$@" invoke-rc.d "$service" stop && "$@" update-rc.d "$service" disable
    fi >&2 || echo "could not disable the $service service, which the tests do not need" >&2
  done
}

install=(apt-get install -y --no-install-recommends "${missing[@]}")
if ! command -v apt-get >/dev/null; then
  echo "missing: ${missing[*]} (no apt-get here: install their equivalents)" >&2
elif [ "$(id -u)" = 0 ]; then
  echo "installing: ${missing[*]}" >&2
  apt-get update -qq >&2
  DEBIAN_FRONTEND=noninteractive "${install[@]}" >&2
  disable_services
  exit 0
elif command -v sudo >/dev/null && sudo -n true 2>/dev/null; then
  echo "installing with sudo: ${missing[*]}" >&2
  sudo -n apt-get update -qq >&2
  sudo -n DEBIAN_FRONTEND=noninteractive "${install[@]}" >&2
  disable_services sudo -n
  exit 0
else
  echo "missing: ${missing[*]}; run: sudo ${install[*]}" >&2
fi
[ "$required" = no ] || exit 1
