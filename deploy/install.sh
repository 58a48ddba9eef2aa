#!/usr/bin/env bash
# Installs dfs: programs, units, example settings, the user dfs. install.sh [--prefix DIR] [--bin DIR] [--new-key | --key FILE]
# --new-key makes the cluster key, once for a cluster; --key takes over a copy of it, on its other masters and chunk daemons.
set -euo pipefail
unset CDPATH
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
prefix='' bin=$here/../target/release key='' new=''
# The tarball has its programs in bin, and man pages and completions in share.
[[ ! -d $here/../bin ]] || bin=$here/../bin
while (($#)); do
    [[ $1 != --@(prefix|bin|key) || -n ${2-} ]] || { echo "install.sh: $1 needs a value" >&2; exit 2; }
    case $1 in
        --prefix) prefix=$2; shift 2 ;;
        --bin) bin=$2; shift 2 ;;
        --new-key) new=yes; shift ;;
        --key) key=$2; shift 2 ;;
        -h | --help) sed -n '2,3s/^# //p' "$0"; exit 0 ;;
        *) echo "install.sh: unknown argument '$1'" >&2; exit 2 ;;
    esac
done
installed=$prefix/etc/dfs/cluster.key
[[ -z $new || -z $key ]] || { echo "install.sh: --new-key and --key exclude each other" >&2; exit 2; }
[[ -z $key || -s $key ]] || { echo "install.sh: there is no key in $key" >&2; exit 2; }
if [[ -s $installed && -n $key ]] && ! cmp -s "$key" "$installed"; then
    echo "install.sh: $installed is the key of another cluster: remove it first if it is not needed any more" >&2
    exit 1
fi
for program in dfs-master dfs-chunkd dfs-mount dfs; do
    [[ -x $bin/$program ]] || { echo "install.sh: $bin/$program is missing: run cargo build --release first" >&2; exit 1; }
done
[[ -n $prefix ]] || "$here/check-upgrade" "$bin" dfs-master dfs-chunkd dfs-gateway
install -Dm755 -t "$prefix/usr/bin" "$bin"/{dfs-master,dfs-chunkd,dfs-mount,dfs}
install -Dm755 -t "$prefix/usr/lib/dfs" "$here/check-upgrade"
install -d "$prefix/usr/sbin"
# What mount(8) and umount(8) call for the type fuse.dfs; dfs-mount knows by its name what is wanted.
ln -sf ../bin/dfs-mount "$prefix/usr/sbin/mount.fuse.dfs"
ln -sf ../bin/dfs-mount "$prefix/usr/sbin/umount.fuse.dfs"
for unit in dfs-master.service dfs-chunkd.service dfs-mount@.service dfs-mirror@.service; do
    install -Dm644 "$here/$unit" "$prefix/usr/lib/systemd/system/$unit"
done
install -Dm644 "$here/updatedb.conf" "$prefix/usr/lib/systemd/system/plocate-updatedb.service.d/dfs.conf"
[[ -e $prefix/etc/needrestart/conf.d/dfs.conf ]] || install -Dm644 "$here/needrestart.conf" "$prefix/etc/needrestart/conf.d/dfs.conf"
install -Dm644 -t "$prefix/usr/share/doc/dfs" "$here"/../{README,CHANGELOG}.md
for page in "$here"/../docs/{*.md,*/*.md,*.png}; do
    install -Dm644 "$page" "$prefix/usr/share/doc/dfs/${page#"$here"/../}"
done
[[ ! -d $here/../share ]] || (umask 022 && cp -R --no-preserve=mode "$here/../share/." "$prefix/usr/share")
install -Dm644 "$here/dfs.sysusers" "$prefix/usr/lib/sysusers.d/dfs.conf"
install -Dm644 "$here/dfs.tmpfiles" "$prefix/usr/lib/tmpfiles.d/dfs.conf"
# Release 9fe006f has no gateway.
accounts=(dfs.conf)
if [[ -x $bin/dfs-gateway ]]; then
    accounts+=(dfs-gateway.conf)
    install -Dm755 "$bin/dfs-gateway" "$prefix/usr/bin/dfs-gateway"
    install -Dm644 -t "$prefix/usr/lib/systemd/system" "$here/dfs-gateway.service"
    install -Dm644 "$here/dfs-gateway.sysusers" "$prefix/usr/lib/sysusers.d/dfs-gateway.conf"
    install -Dm644 "$here/dfs-gateway.tmpfiles" "$prefix/usr/lib/tmpfiles.d/dfs-gateway.conf"
    install -Dm644 "$here/gateway.toml" "$prefix/etc/dfs/gateway.toml.example"
fi
[[ ! -x $bin/dfs-csi ]] || install -Dm755 "$bin/dfs-csi" "$prefix/usr/bin/dfs-csi"
for settings in master chunkd client; do
    # What the operator wrote stays; the commented example lies beside it.
    install -Dm644 "$here/$settings.toml" "$prefix/etc/dfs/$settings.toml.example"
done
# Readable by nobody else from its first moment; dfs.tmpfiles says whose it is.
if [[ ! -s $installed && -n $new$key ]]; then
    (umask 077; if [[ -n $key ]]; then cat "$key"; else head -c 32 /dev/urandom | base64; fi >"$installed.part")
    mv "$installed.part" "$installed"
fi
# What is put together for a package gets its user where that is installed.
if [[ -z $prefix || -n $new$key ]]; then
    systemd-sysusers --root="${prefix:-/}" "${accounts[@]}"
    systemd-tmpfiles --root="${prefix:-/}" --create "${accounts[@]}"
fi
[[ -n $prefix || ! -d /run/systemd/system ]] || systemctl daemon-reload
if [[ -s $installed ]]; then
    echo "Installed. Next: /etc/dfs/master.toml, chunkd.toml or client.toml, made from the .example beside it,"
    echo "then: systemctl enable --now dfs-master, dfs-chunkd or dfs-mount@mnt-dfs"
else
    echo "Installed. There is no cluster key. Next: dfs cluster init on the first machine, dfs cluster join TOKEN on the others."
fi
echo "For data directories outside /var/lib/dfs, make the units wait for the mounts: see docs/operations/install.md."
