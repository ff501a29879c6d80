apiVersion: v2
name: tidewater
description: The CSI driver of the Tidewater block store, with an optional cluster on the nodes' disks
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
keywords: [storage, csi]
