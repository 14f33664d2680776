apiVersion: v2
name: trilith
description: A cluster of Trilith, a key-value store that is compatible with etcd
version: 0.2.0
appVersion: 0.2.0
