      # The chart appends this to alerts.yaml: hosts without Kubernetes have no controller.
      - alert: UnderlayControllerDown
        expr: absent(underlay_controller_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No controller leads. The status of pools and networks is stale, and pods get no routes to new addresses of Services.
          action: "`kubectl describe pods --all-namespaces --selector app.kubernetes.io/name=underlay-controller` shows the reason."
