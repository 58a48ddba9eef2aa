apiVersion: v2
name: dfs
description: Shared volumes from the dfs distributed file system, and optionally a dfs cluster
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.31.0-0"
