apiVersion: v2
name: tkcoord
description: A replicated coordinator for global rate limits, quotas and concurrency limits
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
