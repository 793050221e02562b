# The cluster that the tests beside this file start from. See docs/install/test-clusters.md.
kind: Rig
name: base
nodes: 3
offline: true
apply: [shop.yaml]
wait: true
