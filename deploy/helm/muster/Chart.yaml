apiVersion: v2
name: muster
description: Elastic, fault-tolerant, bitwise-reproducible training for MindSpore on KubeRay
type: application
version: 0.7.0
appVersion: 0.7.0
