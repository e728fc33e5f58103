apiVersion: v2
name: nexus
description: A Nexus server, and the CSI driver that gives pods its branches, snapshots and directories
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
