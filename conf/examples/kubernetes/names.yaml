# DNS names for the addresses that three pods have on the network lan.
apiVersion: v1
kind: Service
metadata:
  name: web
  annotations:
    k8s.v1.cni.cncf.io/service-network: lan
    underlay-cni.github.io/selector: app=web
spec:
  clusterIP: None
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: web
spec:
  serviceName: web
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
      annotations:
        k8s.v1.cni.cncf.io/networks: lan
    spec:
      containers:
        - name: httpd
          image: busybox:1.37
          command: [busybox, httpd, -f, -p, "8080", -h, /srv]
          workingDir: /srv
          ports:
            - {name: http, containerPort: 8080}
