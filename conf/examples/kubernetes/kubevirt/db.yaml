apiVersion: kubevirt.io/v1
kind: VirtualMachine
metadata:
  name: db
spec:
  runStrategy: Always
  template:
    metadata:
      labels: {app: db}
    spec:
      networks:
        - {name: lan, multus: {networkName: lan}}
      domain:
        memory: {guest: 1Gi}
        devices:
          interfaces:
            - {name: lan, bridge: {}}
          disks:
            - {name: root, disk: {bus: virtio}}
      volumes:
        - {name: root, persistentVolumeClaim: {claimName: db}}
