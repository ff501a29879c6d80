# scripts/rpm.sh stages the files, and defines the tidewater_ macros.

# The files are final, so they are neither stripped nor compressed again.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# SHA-256, because a host in FIPS mode refuses MD5.
%global _binary_filedigest_algorithm 8

Name: tidewater
Version: %{tidewater_version}
Release: 1
Summary: Distributed block store that moves data before the load arrives
License: MIT OR Apache-2.0
# Other packages must not resolve their dependencies to the private libraries.
AutoReqProv: no
Requires: glibc >= 2.34, libgcc, libstdc++, procps-ng, util-linux, xfsprogs
Requires(post): coreutils, shadow-utils
Requires(preun): findutils, sed
Requires(postun): coreutils
Suggests: e2fsprogs, fuse3, libnbd, qemu-img, smartmontools, bzip2, xz, zstd

%description
Tidewater serves replicated, thin-provisioned volumes over NBD or through a
client library. It forecasts their load and migrates them ahead of a peak.

%install
mkdir -p "%{buildroot}"
cp -al "%{tidewater_stage}/." "%{buildroot}"

%post -f %{tidewater_work}/after-install.sh

%preun -f %{tidewater_work}/before-removal.sh

%postun
# RPM sets edited files aside, but a new installation needs them to find the host's data.
if [ "$1" = 0 ]; then
  for saved in /etc/tidewater/*.rpmsave; do
    [ ! -e "$saved" ] || mv -n "$saved" "${saved%%.rpmsave}"
  done
fi

%files -f %{tidewater_work}/files
%defattr(-,root,root,-)
