# Containers with the label app=db can be reached only at port 5432, and only from those
# with the label app=web on this host, and from the subnet of another one. Copy the file to
# /etc/underlay/policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: database
spec:
  podSelector:
    matchLabels: {app: db}
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: web}
        - ipBlock:
            cidr: 198.51.100.0/24
      ports:
        - port: 5432
