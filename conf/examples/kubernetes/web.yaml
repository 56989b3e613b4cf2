# Ten pods with a secondary interface, net1, on the network lan.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 10
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
      annotations:
        k8s.v1.cni.cncf.io/networks: lan
    spec:
      containers:
        - name: nginx
          image: nginx:1.29
