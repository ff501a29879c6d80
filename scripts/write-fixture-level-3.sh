#!/usr/bin/env bash
# Archives a small cluster of commit 3f1e868b that uses the formats of level 3, and an encrypted backup repository.
# cli/tests/cluster/upgrade/level_3.rs opens it, and repeats the writes below to know the contents.
#
#   scripts/write-fixture-level-3.sh cli/tests/fixtures/3f1e868b.tar.gz [BINARY_OF_3f1e868b]
set -euo pipefail

archive=${1:?path of the archive to write}
old=${2:-$("$(dirname "$0")/build-release.sh" 3f1e868b)}
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"
# shellcheck source=scripts/fixture-cluster.sh
. "$(dirname "$0")/fixture-cluster.sh"

create_fixture_cluster
tw tier policy set --volume v --no-prediction
tw quota set team/ --size 32MiB
tw quota set --cluster --overcommit 2.5

# A clone that is larger than its snapshot, and has a recorded resize.
tw snapshot clone v@first team/grown --size 20MiB
tw volume resize team/grown +4MiB
volume_io team/grown "write -P 31 23M 64k"

# A standby must follow another cluster, so its source is the repository of the level-2 archive.
mkdir "$work/source"
tar -C "$work/source" -xzf "$(dirname "$0")/../cli/tests/fixtures/ace16241.tar.gz" backups
tw standby create v --name standby --repo "$work/source/backups"

# Both secrets are archived, and protect only this test data.
head -c 32 /dev/urandom | base64 >"$work/vault.key"
echo 'passphrase of the test fixture' >"$work/vault.passphrase"
chmod 600 "$work"/vault.{key,passphrase}
vault=(--repo "$work/vault" --key-file "$work/vault.key")
tw snapshot create team/grown@encrypted
tw backup create team/grown@encrypted "${vault[@]}"
tw backup key add --new-passphrase-file "$work/vault.passphrase" "${vault[@]}"

crash_and_archive "$archive" vault vault.key vault.passphrase
