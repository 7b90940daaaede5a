apiVersion: v2
name: kvorum
description: A strongly consistent key-value store that implements the etcd v3 API
version: 1.2.0
kubeVersion: ">=1.27.0-0"
