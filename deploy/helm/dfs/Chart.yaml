apiVersion: v2
name: dfs
description: A replicated file system with an S3 gateway and a dashboard
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.25.0-0"
keywords: [storage, s3, file system]
