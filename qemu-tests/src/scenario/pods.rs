//! What scenarios and stories do with the pods of a namespace, and other objects there.

use super::{CLIENT, POD_LIMIT, Rig};

/// The pod of [`CLIENT`] by this name, on this node.
pub fn client_on(name: &str, node: &str) -> String {
    CLIENT.replace("client", name).replace("spec:", &format!("spec:\n  nodeName: {node}"))
}

impl Rig {
    /// Runs kubectl in a namespace and gives its standard output.
    ///
    /// # Errors
    /// kubectl's own words.
    pub fn kubectl_in(&self, namespace: &str, arguments: &[&str]) -> anyhow::Result<String> {
        self.kubectl.run(&[&["-n", namespace], arguments].concat())
    }

    /// What stands at a JSONPath of an object, such as `.status.podIPs[*].ip` of `pod/web`.
    ///
    /// # Errors
    /// kubectl's own words.
    pub fn field(&self, namespace: &str, object: &str, path: &str) -> anyhow::Result<String> {
        let format = format!("jsonpath={{{path}}}");
        Ok(self.kubectl_in(namespace, &["get", object, "-o", &format])?.trim().to_owned())
    }

    /// Waits until the pods of these names, or `--all`, are Ready.
    ///
    /// # Errors
    /// One is not there, or not Ready within [`POD_LIMIT`].
    pub fn wait_for_pods(&self, namespace: &str, pods: &[&str]) -> anyhow::Result<()> {
        let wait = ["wait", "--for=condition=Ready", POD_LIMIT, "pods"];
        self.kubectl_in(namespace, &[&wait[..], pods].concat()).map(drop)
    }

    /// Runs a script in a pod's first container and gives its standard output.
    ///
    /// # Errors
    /// The script's last command, or kubectl, failed.
    pub fn shell(&self, namespace: &str, pod: &str, script: &str) -> anyhow::Result<String> {
        self.kubectl_in(namespace, &["exec", pod, "--", "sh", "-c", script])
    }

    /// The same for a script that ends at the first command that fails. The output is trimmed.
    ///
    /// # Errors
    /// A command, or kubectl, failed.
    pub fn strict_shell(&self, namespace: &str, pod: &str, script: &str) -> anyhow::Result<String> {
        Ok(self.shell(namespace, pod, &format!("set -e; {script}"))?.trim().to_owned())
    }
}
