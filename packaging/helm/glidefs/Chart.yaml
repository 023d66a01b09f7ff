apiVersion: v2
name: glidefs
description: Persistent volumes that live in S3, with a cache on each node
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.29.0-0"
