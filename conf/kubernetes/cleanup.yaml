# Removes underlay from all nodes, after it was uninstalled. A pod is ready when its node is clean.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: underlay-cleanup
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: underlay-cleanup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: underlay-cleanup}
    spec:
      hostNetwork: true
      hostPID: true
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      nodeSelector: {kubernetes.io/os: linux}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: # these nodes cannot run it
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      automountServiceAccountToken: false
      containers:
        - name: cleanup
          image: ghcr.io/underlay-cni/underlay:0.1.0
          args: [clean]
          securityContext: {privileged: true}
          readinessProbe:
            exec: {command: [/underlayd, clean, status]}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: run, mountPath: /run}
            # containerd names the network namespaces of pods by this path.
            - {name: run, mountPath: /var/run}
            - {name: state, mountPath: /var/lib}
            - {name: log, mountPath: /var/log}
            - {name: cni-bin, mountPath: /opt/cni/bin}
            - {name: cni-conf, mountPath: /etc/cni/net.d}
      volumes:
        - {name: run, hostPath: {path: /run}}
        - {name: state, hostPath: {path: /var/lib}}
        - {name: log, hostPath: {path: /var/log}}
        # On k3s: /var/lib/rancher/k3s/data/cni and /var/lib/rancher/k3s/agent/etc/cni/net.d.
        - {name: cni-bin, hostPath: {path: /opt/cni/bin, type: Directory}}
        - {name: cni-conf, hostPath: {path: /etc/cni/net.d, type: Directory}}
