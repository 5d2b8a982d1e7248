# scripts/packaging/bundle.py fills in the names in braces.
# Ship the files as they are. Links for build IDs would conflict with other packages that have the same wheels.
%global __os_install_post %nil
%global _build_id_links none
# RHEL in FIPS mode requires SHA-256.
%global _binary_filedigest_algorithm 8
%global _binary_payload w6.gzdio
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: serfmp
Version: {version}
Release: 1
Summary: Cluster membership, service discovery and rollouts without a server
# Ours comes first. /usr/share/doc/serfmp/copyright says what has the others.
License: MIT AND 0BSD AND Apache-2.0 AND BSD-2-Clause AND BSD-3-Clause AND ISC AND MIT-0 AND MPL-2.0 AND Python-2.0 AND Zlib AND blessing AND bzip2-1.0.6
# Otherwise this package would offer its own libssl to all others.
AutoReqProv: no
Requires: glibc >= 2.{glibc}, libstdc++.so.6()(64bit), /usr/sbin/useradd, util-linux
Recommends: polkit

%description
The agent does not start until it is configured: run "serfmp init".

%install
cd "%_topdir/tree"
cp -al etc usr "%buildroot"
cp -al lib "%buildroot/usr"
cd "%buildroot"
rm -r etc/serfmp usr/share/doc/serfmp/changelog.gz
mv usr/share/zsh/vendor-completions usr/share/zsh/site-functions

%files
%config(noreplace) /etc/needrestart/conf.d/serfmp.conf
/usr/bin/serfmp
/usr/lib/serfmp
/usr/lib/systemd/*/*
%dir /usr/share/doc/serfmp
%license /usr/share/doc/serfmp/copyright
%license /usr/share/doc/serfmp/licenses
/usr/share/doc/serfmp/*.md
/usr/share/doc/serfmp/docs
/usr/share/doc/serfmp/examples
/usr/share/doc/serfmp/packaging
/usr/share/bash-completion/completions/serfmp
/usr/share/fish/vendor_completions.d/serfmp.fish
/usr/share/zsh/site-functions/_serfmp
/usr/share/man/man1/*
/usr/share/polkit-1/rules.d/*

# Not post, which runs while files of the previous version are still there.
%posttrans
# rpm has no purge. If the operator has deleted the configuration, an enabled agent would start without a key.
if [ ! -e /etc/serfmp ]; then
    systemctl disable serfmp.service serfmp-render.service serfmp-containers.service >/dev/null 2>&1 || true
fi
# Not in the list of files, because each upgrade would reset an owner or mode that the operator has chosen.
(umask 022 && mkdir -p /etc/serfmp/tasks)
set -- configure
{postinst}

%preun
[ "$1" = 0 ] || exit 0
set -- remove
{prerm}

%postun
[ "$1" = 0 ] || exit 0
set -- remove
{postrm}
