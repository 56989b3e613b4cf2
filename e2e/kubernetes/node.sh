#!/bin/bash
# A node of the test cluster: containerd, kubelet and kube-proxy in mount, PID and UTS namespaces of their own, inside the
# network namespace that the caller is in. Usage: node.sh NAME ADDRESS FOLDER. FOLDER/../bin has the programs, FOLDER has the
# kubeconfig of the kubelet and outlives a power cut, which is a SIGKILL of this process. CGROUP names the cgroup of the
# pods; PROXY_MODE, CLUSTER_CIDR, CLUSTER_DOMAIN and CROWDED are the settings of cluster_test.go.
set -eu
name=$1 address=$2 dir=$3
bin=$(dirname "$dir")/bin

hostname "$name"
mount --make-rprivate /
mount --make-rshared /
for folder in /var/lib/kubelet /var/lib/containerd /var/lib/cni /var/lib/underlay /var/log/underlay /var/log/pods /var/log/containers /etc/cni/net.d /opt/cni/bin; do
	mkdir -p "$dir/root$folder" "$folder"
	mount --bind "$dir/root$folder" "$folder"
	mount --make-rshared "$folder"
done
cp -n "$bin"/cni/* /opt/cni/bin/
# The kubelet sets sysctls of the whole machine, which stay as they are.
for sysctl in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
	file=$dir/$(basename "${sysctl%=*}")
	echo "${sysctl#*=}" >"$file"
	mount --bind "$file" "/proc/sys/${sysctl%=*}"
done
mount -t tmpfs run /run
mount --make-private /run # as on hosts without systemd
mkdir -p /run/netns /run/lock
touch /run/xtables.lock
mount -t bpf bpf /sys/fs/bpf

runtime=runc status=2s sync=5s housekeeping=10s
if $CROWDED; then
	runtime=crun status=10s sync=1m housekeeping=1m
	# crun refuses a machine that has controllers in both versions of cgroups.
	! mountpoint -q /sys/fs/cgroup/unified || umount /sys/fs/cgroup/unified
fi

cat >"$dir/containerd.toml" <<-END
	version = 2
	oom_score = 0
	[plugins."io.containerd.grpc.v1.cri"]
	  sandbox_image = "registry.test/pause:1"
	  disable_apparmor = true
	  restrict_oom_score_adj = true
	  enable_unprivileged_ports = false
	  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
	    runtime_type = "io.containerd.runc.v2"
	    options = {BinaryName = "$runtime"}
	  [plugins."io.containerd.grpc.v1.cri".cni]
	    max_conf_num = 1
END
cat >"$dir/kubelet.yaml" <<-END
	apiVersion: kubelet.config.k8s.io/v1beta1
	kind: KubeletConfiguration
	authentication: {anonymous: {enabled: false}, webhook: {enabled: false}, x509: {clientCAFile: $dir/../ca.pem}}
	authorization: {mode: AlwaysAllow}
	cgroupDriver: cgroupfs
	cgroupRoot: /$CGROUP
	failSwapOn: false
	failCgroupV1: false
	containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
	clusterDNS: [10.96.0.10]
	clusterDomain: "$CLUSTER_DOMAIN"
	resolvConf: $dir/resolv.conf
	evictionHard: {memory.available: 50Mi, nodefs.available: 0%, imagefs.available: 0%, nodefs.inodesFree: 0%}
	imageGCHighThresholdPercent: 100
	nodeStatusUpdateFrequency: $status
	syncFrequency: $sync
	serializeImagePulls: false
	maxPods: 250
END
echo "nameserver 10.96.0.10" >"$dir/resolv.conf"
cat >"$dir/proxy.yaml" <<-END
	apiVersion: kubeproxy.config.k8s.io/v1alpha1
	kind: KubeProxyConfiguration
	mode: $PROXY_MODE
	clusterCIDR: "$CLUSTER_CIDR"
	clientConnection: {kubeconfig: $dir/../proxy.kubeconfig}
	hostnameOverride: $name
	conntrack: {maxPerCore: 0, min: 0}
END
for controller in /sys/fs/cgroup/*/; do
	mkdir -p "$controller/$CGROUP" 2>/dev/null || continue
	for key in cpuset.cpus cpuset.mems; do
		[ ! -f "$controller/$CGROUP/$key" ] || cat "$controller/$key" >"$controller/$CGROUP/$key"
	done
done

containerd --config "$dir/containerd.toml" >>"$dir/containerd.log" 2>&1 &
until ctr version >/dev/null 2>&1; do sleep 0.1; done
for image in "$bin"/images/*.tar; do
	ctr --namespace k8s.io images import "$image" >/dev/null
done
"$bin/kube-proxy" --config "$dir/proxy.yaml" >>"$dir/kube-proxy.log" 2>&1 &
echo $! >"$dir/kube-proxy.pid"
exec "$bin/kubelet" --config "$dir/kubelet.yaml" --kubeconfig "$dir/kubelet.kubeconfig" --hostname-override "$name" --node-ip "$address" \
	--housekeeping-interval "$housekeeping" >>"$dir/kubelet.log" 2>&1
