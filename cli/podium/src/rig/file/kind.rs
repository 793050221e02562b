//! Converts the config of a kind cluster to flags of `podium up`, and names what has no equivalent.

use anyhow::{Context as _, ensure};
use podium_init::config::patch;
use podium_local_cluster::host_mount::HostMount;
use podium_local_cluster::links::machine_name;
use serde_json::{Map, Value, json};

use super::{RigFile, convert_labels, to_text};
use crate::rig::invocation::Flag;

/// kind's nodes share the host's memory, and the suites that use them expect more than Podium's default.
const MEMORY: &str = "2G";
const FIXED_COMPONENTS: &str = "Podium has no kubeadm, kubelet or containerd to configure";

pub(super) fn convert(fields: &Map<String, Value>) -> anyhow::Result<RigFile> {
    let mut file =
        RigFile { flags: vec![Flag::new("memory", MEMORY)], unused_settings: Vec::new() };
    let default_nodes = json!([{}]);
    let nodes = fields.get("nodes").filter(|nodes| !is_empty(nodes)).unwrap_or(&default_nodes);
    file.add_nodes(nodes.as_array().context("nodes: expected a list")?)?;
    for (key, value) in fields.iter().filter(|(_, value)| !is_empty(value)) {
        match key.as_str() {
            "apiVersion" | "kind" | "nodes" => {}
            "name" => file.flags.push(Flag::new("name", to_text(value).context("name")?)),
            "networking" => {
                file.add_networking(value.as_object().context("networking: expected a mapping")?)?;
            }
            "featureGates" | "runtimeConfig" => {
                file.leave_out(key, "Podium's features and API versions are fixed");
            }
            "containerdConfigPatches" => {
                file.leave_out(key, "set `registries` in a config patch instead");
            }
            "kubeadmConfigPatches"
            | "kubeadmConfigPatchesJSON6902"
            | "containerdConfigPatchesJSON6902" => file.leave_out(key, FIXED_COMPONENTS),
            _ => anyhow::bail!("{key}: unknown key of a kind config"),
        }
    }
    Ok(file)
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value == &json!([]) || value == &json!({})
}

impl RigFile {
    fn leave_out(&mut self, path: &str, reason: &str) {
        self.unused_settings.push(format!("{path} is not used: {reason}"));
    }

    fn add_patch(&mut self, machine: Option<&str>, patch: &Value) {
        let prefix = machine.map(|name| format!("{name}=")).unwrap_or_default();
        self.flags.push(Flag::new("config-patch", format!("{prefix}{patch:#}")));
    }

    /// The control-plane nodes become the first machines, which form the cluster.
    fn add_nodes(&mut self, nodes: &[Value]) -> anyhow::Result<()> {
        let mut ordered: Vec<(usize, &Value)> = nodes.iter().enumerate().collect();
        ordered.sort_by_key(|(_, node)| node["role"] == "worker");
        let voters = nodes.iter().filter(|node| node["role"] != "worker").count();
        ensure!(voters > 0, "nodes: one must have the role control-plane");
        self.flags.extend([
            Flag::new("nodes", nodes.len().to_string()),
            Flag::new("expect", voters.to_string()),
        ]);
        // The number of voters is odd.
        self.add_patch(None, &json!({"cluster": {"voters": (voters - 1) | 1}}));
        for (index, (position, node)) in (0..).zip(ordered) {
            let fields = node
                .as_object()
                .with_context(|| format!("nodes[{position}]: expected a mapping"))?;
            for (key, value) in fields.iter().filter(|(_, value)| !is_empty(value)) {
                let path = format!("nodes[{position}].{key}");
                self.add_node_setting(&machine_name(index), &path, key, value)
                    .with_context(|| path.clone())?;
            }
        }
        Ok(())
    }

    fn add_node_setting(
        &mut self,
        machine: &str,
        path: &str,
        key: &str,
        value: &Value,
    ) -> anyhow::Result<()> {
        let list = || value.as_array().context("expected a list");
        match key {
            "role" => ensure!(
                value == "control-plane" || value == "worker",
                "expected control-plane or worker"
            ),
            "labels" => self
                .add_patch(Some(machine), &json!({"machine": {"labels": convert_labels(value)?}})),
            "extraPortMappings" => {
                list()?.iter().try_for_each(|mapping| self.add_port(machine, path, mapping))?;
            }
            "kubeadmConfigPatches" => {
                list()?
                    .iter()
                    .try_for_each(|patch| self.add_kubeadm_patch(machine, path, patch))?;
            }
            "image" => self.leave_out(path, "Podium has one version of Kubernetes"),
            "extraMounts" => {
                list()?.iter().try_for_each(|mount| self.add_mount(machine, path, mount))?;
            }
            "kubeadmConfigPatchesJSON6902" => self.leave_out(path, FIXED_COMPONENTS),
            _ => anyhow::bail!("unknown key of a kind config"),
        }
        Ok(())
    }

    /// As for kind, a relative path starts at the working directory.
    fn add_mount(&mut self, machine: &str, path: &str, mount: &Value) -> anyhow::Result<()> {
        let source = to_text(&mount["hostPath"]).context("hostPath")?;
        let target = to_text(&mount["containerPath"]).context("containerPath")?;
        let text =
            format!("{source}:{target}:{}", if mount["readOnly"] == true { "ro" } else { "rw" });
        match text.parse::<HostMount>() {
            Ok(_) => self.flags.push(Flag::new("mount", format!("{machine}={text}"))),
            Err(error) => self.leave_out(&format!("{target} in {path}"), &error.to_string()),
        }
        Ok(())
    }

    fn add_port(&mut self, machine: &str, path: &str, mapping: &Value) -> anyhow::Result<()> {
        let port = to_text(&mapping["containerPort"]).context("containerPort")?;
        // Without one, or with -1, kind chooses a port.
        let host_port = to_text(&mapping["hostPort"])
            .ok()
            .filter(|port| port != "-1")
            .unwrap_or_else(|| "0".to_owned());
        let protocol = mapping["protocol"].as_str().unwrap_or("tcp").to_ascii_lowercase();
        if protocol == "sctp" {
            self.leave_out(&format!("port {port} of {path}"), "only TCP and UDP are forwarded");
            return Ok(());
        }
        if mapping["listenAddress"].as_str().is_some_and(|address| address != "127.0.0.1") {
            self.leave_out(
                &format!("the listenAddress of port {port} in {path}"),
                "ports are opened on 127.0.0.1",
            );
        }
        self.flags.push(Flag::new("forward", format!("{host_port}:{machine}:{port}/{protocol}")));
        Ok(())
    }

    /// Uses the node's labels and taints in a patch of kubeadm's config.
    fn add_kubeadm_patch(&mut self, machine: &str, path: &str, text: &Value) -> anyhow::Result<()> {
        let mut fields: Value = patch::parse_yaml(&to_text(text)?).unwrap_or_default();
        let mut take =
            |pointer: &str| fields.pointer_mut(pointer).map(Value::take).unwrap_or_default();
        if let Value::String(labels) = take("/nodeRegistration/kubeletExtraArgs/node-labels") {
            let pairs = labels
                .split(',')
                .map(|label| label.trim().split_once('=').unwrap_or((label.trim(), "")));
            let labels: Map<String, Value> =
                pairs.map(|(key, value)| (key.to_owned(), value.into())).collect();
            self.add_patch(Some(machine), &json!({"machine": {"labels": labels}}));
        }
        let taints = take("/nodeRegistration/taints");
        if !is_empty(&taints) {
            self.add_patch(Some(machine), &json!({"machine": {"taints": taints}}));
        }
        take("/kind");
        take("/apiVersion");
        if !fields.is_object() || has_values(&fields) {
            self.leave_out(&format!("{path}, apart from labels and taints,"), FIXED_COMPONENTS);
        }
        Ok(())
    }

    fn add_networking(&mut self, fields: &Map<String, Value>) -> anyhow::Result<()> {
        for (key, value) in fields.iter().filter(|(_, value)| !is_empty(value)) {
            let path = format!("networking.{key}");
            let text = if key == "dnsSearch" {
                String::new()
            } else {
                to_text(value).with_context(|| path.clone())?
            };
            match (key.as_str(), text.as_str()) {
                ("ipFamily", "ipv4")
                | ("disableDefaultCNI", "false")
                | ("apiServerAddress", "127.0.0.1")
                | ("apiServerPort", "-1") => {}
                ("apiServerPort", port) => self.flags.push(Flag::new("port", port)),
                ("podSubnet" | "serviceSubnet", subnets) => {
                    let (ipv6, ipv4): (Vec<&str>, Vec<&str>) =
                        subnets.split(',').map(str::trim).partition(|subnet| subnet.contains(':'));
                    if let Some(subnet) = ipv4.first() {
                        let field = if key == "podSubnet" { "podCIDR" } else { "serviceCIDR" };
                        self.add_patch(None, &json!({"cluster": {field: subnet}}));
                    }
                    if !ipv6.is_empty() {
                        self.leave_out(
                            &format!("the IPv6 range of {path}"),
                            "apply one as in examples/ipv6.yaml",
                        );
                    }
                }
                ("ipFamily", _) => {
                    self.flags.push(Flag::switch("ipv6"));
                    self.leave_out(
                        &format!("{path}, except for the machines' own addresses,"),
                        "pods always have IPv4, and get IPv6 as in examples/ipv6.yaml",
                    );
                }
                ("disableDefaultCNI" | "kubeProxyMode", _) => {
                    self.leave_out(&path, "Podium's pod network and service proxy are built in");
                }
                ("apiServerAddress", _) => self.leave_out(&path, "ports are opened on 127.0.0.1"),
                ("dnsSearch", _) => self
                    .leave_out(&path, "the machines get their DNS settings from the local cluster"),
                _ => anyhow::bail!("{path}: unknown key of a kind config"),
            }
        }
        Ok(())
    }
}

fn has_values(value: &Value) -> bool {
    value.as_object().map_or(!value.is_null(), |fields| fields.values().any(has_values))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::parse;
    use super::super::tests::describe;

    const CONFIG: &str = r#"
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
featureGates: {A: true}
networking: {podSubnet: "10.10.0.0/16,fd00::/56", disableDefaultCNI: false}
nodes:
- {role: worker, image: "kindest/node:v1.30.0", extraPortMappings: [{containerPort: 53, protocol: UDP}]}
- role: control-plane
  extraMounts: [{hostPath: /, containerPath: /data, readOnly: true}, {hostPath: /, containerPath: /app}]
  kubeadmConfigPatches:
  - "{kind: InitConfiguration, nodeRegistration: {kubeletExtraArgs: {node-labels: ingress-ready=true}}}"
"#;

    #[test]
    fn equivalents_are_used_and_the_rest_is_named() {
        assert_eq!(
            describe(CONFIG),
            [
                "memory 2G",
                "nodes 2",
                "expect 1",
                r#"config-patch {"cluster":{"voters":1}}"#,
                "mount n1=/:/data:ro",
                r#"config-patch n1={"machine":{"labels":{"ingress-ready":"true"}}}"#,
                "forward 0:n2:53/udp",
                r#"config-patch {"cluster":{"podCIDR":"10.10.0.0/16"}}"#,
            ]
        );
        let unused = parse(CONFIG, Path::new("/")).unwrap().unused_settings;
        let paths: Vec<&str> =
            unused.iter().filter_map(|text| text.split(" is not used").next()).collect();
        assert_eq!(
            paths,
            [
                "/app in nodes[1].extraMounts",
                "nodes[0].image",
                "featureGates",
                "the IPv6 range of networking.podSubnet"
            ]
        );
    }
}
