color: blue
replicas: 1
