apiVersion: v2
name: tidewater
description: The CSI driver of the Tidewater block store, with an optional cluster on the nodes' disks
type: application
# scripts/chart-version.sh copies both versions from Cargo.toml.
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.27.0-0"
keywords: [storage, csi]
