# Alert rules for Prometheus: add this file to rule_files. The Helm chart makes a
# PrometheusRule of it. See "Metrics" in conf/docs/operations/maintenance.md. No rule fires on a
# healthy cluster. The times are for a scrape interval of one minute.
groups:
  - name: underlay
    rules:
      - alert: UnderlayMetricsStale
        # The jobs of scrape.yaml and of the PodMonitor, and the file for the node exporter.
        expr: up{job=~"underlay|.*/underlayd"} == 0 or time() - node_textfile_mtime_seconds{file=~".*underlay.prom"} > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The agent of {{ $labels.instance }} does not respond. Running containers are not affected, unless it announces them by BGP. Then routers drop their routes within two minutes. On Kubernetes, new pods get no address of underlay.
          action: Run `journalctl --unit underlayd`.
      - alert: UnderlayLedgerUnusable
        expr: underlay_ledger_usable == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The ledger of {{ $labels.instance }} cannot be read, so every ADD fails.
          action: "`underlayctl status` shows the reason. Check whether /run is full or read-only."
      - alert: UnderlayBlockConflict
        expr: underlay_block_conflicts > 0
        labels: {severity: critical}
        annotations:
          summary: Containers of {{ $labels.instance }} use addresses that belong to another node.
          action: "`underlayctl event list` names the addresses. Restart these containers."
      - alert: UnderlayDatastoreDisconnected
        expr: underlay_datastore_connected == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach the datastore. New containers get the free addresses that the node has."
          action: "`underlayctl status` shows the reason."
      - alert: UnderlaySyncFails
        expr: increase(underlay_datastore_syncs_total{result="error"}[30m]) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compare its blocks with the datastore."
          action: Run `journalctl --unit underlayd`.
      - alert: UnderlayNoAddress
        expr: increase(underlay_block_requests_total{result="full"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Containers on {{ $labels.instance }} got no address, because a cluster pool is full.
          action: "`underlayctl pool list` shows which pool is full. Extend it with `underlayctl apply`."
      - alert: UnderlayPoolAlmostFull
        expr: min by (job, pool) (underlay_pool_free_addresses / underlay_pool_usable_addresses) < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Less than a tenth of the addresses of pool {{ $labels.pool }} is free. Blocks of several addresses count as used once a node has them.
          action: Extend the pool with `underlayctl apply`.
      - alert: UnderlayInvalidObjects
        expr: underlay_datastore_invalid_objects > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ignores objects in the datastore that it cannot decode."
          action: "`underlayctl datastore check` lists them. Install the same release on all hosts."
      - alert: UnderlayAddressConflict
        expr: increase(underlay_acd_conflicts_total{phase="running"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Another machine uses the address of a container of {{ $labels.instance }}.
          action: "`underlayctl event list` names its MAC address."
      - alert: UnderlayFlowTableFull
        expr: increase(underlay_guard_dropped_packets_total{reason="flow table full"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The flow table of guard on {{ $labels.instance }} is nearly full, so the containers with the most connections get no new ones. Established connections are not affected.
          action: "`underlayctl guard show CONTAINER` shows whether the packets of a container are dropped. Restart it if it leaks connections. Otherwise move it to a host with more memory, which has a larger table."
      - alert: UnderlayCollectionSkipped
        expr: increase(underlay_gc_skipped_total[30m]) > 20
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not release the addresses of containers that no longer exist."
          action: Run `journalctl --unit underlayd`, which has the reason.
      - alert: UnderlayPeerUnreachable
        expr: sum without (state) (underlay_peers{state=~"unresponsive|failed|unreachable"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Containers of {{ $labels.instance }} do not reach those of other nodes in {{ $labels.network }}.
          action: "`underlayctl peer list` shows the nodes and the reason. Delete a node that is permanently off with `underlayctl node delete`."
      - alert: UnderlayBGPSessionDown
        expr: underlay_bgp_session_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no BGP session to the router {{ $labels.router }}. Hosts on other subnets may not reach its containers."
          action: "`underlayctl bgp` shows the reason."
      - alert: UnderlayRulesNotInSync
        expr: underlay_nftables_in_sync == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The nftables table of {{ $labels.instance }} is not as desired.
          action: "`underlayctl status` shows the reason."
      - alert: UnderlayForwardingBlocked
        expr: underlay_forward_blocking_chains > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A firewall on {{ $labels.instance }} drops forwarded packets of containers.
          action: "`underlayctl status` shows the command that accepts them."
