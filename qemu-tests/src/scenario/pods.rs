//! Test helpers for pods and other namespaced objects.

use super::{CLIENT, POD_LIMIT, Rig};

/// Builds a [`CLIENT`] pod with this name on this node.
pub fn client_on(name: &str, node: &str) -> String {
    CLIENT.replace("client", name).replace("spec:", &format!("spec:\n  nodeName: {node}"))
}

impl Rig {
    /// Runs kubectl in a namespace and returns its stdout.
    pub fn kubectl_in(&self, namespace: &str, arguments: &[&str]) -> anyhow::Result<String> {
        self.kubectl.run(&[&["-n", namespace], arguments].concat())
    }

    /// Evaluates a JSONPath on an object, such as `.status.podIPs[*].ip` on `pod/web`.
    pub fn field(&self, namespace: &str, object: &str, path: &str) -> anyhow::Result<String> {
        let format = format!("jsonpath={{{path}}}");
        Ok(self.kubectl_in(namespace, &["get", object, "-o", &format])?.trim().to_owned())
    }

    /// Waits until the named pods, or `--all`, are Ready. The pods must exist.
    pub fn wait_for_pods(&self, namespace: &str, pods: &[&str]) -> anyhow::Result<()> {
        let wait = ["wait", "--for=condition=Ready", POD_LIMIT, "pods"];
        self.kubectl_in(namespace, &[&wait[..], pods].concat()).map(drop)
    }

    /// Runs a script in a pod's first container and returns its stdout.
    pub fn shell(&self, namespace: &str, pod: &str, script: &str) -> anyhow::Result<String> {
        self.kubectl_in(namespace, &["exec", pod, "--", "sh", "-c", script])
    }

    /// Runs a script in a pod, stopping at the first failing command, and returns its trimmed stdout.
    pub fn strict_shell(&self, namespace: &str, pod: &str, script: &str) -> anyhow::Result<String> {
        Ok(self.shell(namespace, pod, &format!("set -e; {script}"))?.trim().to_owned())
    }
}
