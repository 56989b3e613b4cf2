      # The chart appends this to alerts.yaml: hosts without Kubernetes have no controller.
      - alert: UnderlayControllerDown
        expr: absent(underlay_controller_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No controller leads. The status of pools and networks is stale, and pods get no routes to new addresses of Services. If none runs, network policies miss the pods that start or end on other nodes.
          action: "`kubectl describe pods --all-namespaces --selector app.kubernetes.io/name=underlay-controller` shows the reason."
      - alert: UnderlayControllerUnreachable
        expr: underlay_controller_connected == 0 unless on () absent(underlay_controller_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The agent of {{ $labels.instance }} reaches no controller, although one leads. Its network policies miss the pods that start or end on other nodes.
          action: "`underlayctl status` shows the reason. Check whether a firewall blocks the port of the controllers, by default TCP 9144."
