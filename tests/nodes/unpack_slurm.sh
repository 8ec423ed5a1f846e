#!/bin/sh
# Unpacks Debian's Slurm and MUNGE into a folder. Unlike an installation, this starts no daemon and adds no account.
# Usage: unpack_slurm.sh FOLDER
set -eu
folder=$(realpath -m "$1")
root=$folder/root apt=$folder/apt
rm -rf "$folder"
mkdir -p "$root" "$apt/lists/partial" "$apt/archives/partial" "$folder/bin"

run_apt() {
    apt-get -qq -o Debug::NoLocking=true -o Dir::State::lists="$apt/lists" -o Dir::Cache="$apt" "$@"
}
run_apt update
run_apt install --download-only --reinstall --no-install-recommends \
    munge slurm-client slurm-wlm-basic-plugins slurmctld slurmd
for package in "$apt"/archives/*.deb; do dpkg -x "$package" "$root"; done
rm -r "$apt"

plugins=$(echo "$root"/usr/lib/*/slurm-wlm)
ln -s "$plugins" "$folder/plugins"
for program in "$root"/usr/bin/* "$root"/usr/sbin/*; do
    wrapper=$folder/bin/$(basename "$program" -wlm)
    printf '#!/bin/sh\nLD_LIBRARY_PATH="%s:%s" exec "%s" "$@"\n' "$plugins" "${plugins%/*}" "$program" > "$wrapper"
    chmod +x "$wrapper"
done
