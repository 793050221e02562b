//! The upstream control plane as a peer: etcd and kube-apiserver with their defaults, and other components on demand.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use podium_local_cluster::process::Child;
use podium_qemu_tests::tools::Tool;
use serde_json::json;

use crate::Bench;
use crate::api::client::Server;

const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Kubernetes {
    /// The API server, with an administrator's token.
    pub(crate) server: Server,
    pub(crate) kubectl: Tool,
    binaries: PathBuf,
    processes: Vec<Child>,
    directory: tempfile::TempDir,
}

impl Kubernetes {
    pub(crate) fn start(bench: &Bench) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir_in(&bench.folder)?;
        let tls = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let token = rcgen::KeyPair::generate()?
            .public_key_raw()
            .iter()
            .map(|it| format!("{it:02x}"))
            .collect();
        let server = Server { port, ca: tls.cert.pem(), token, processes: Vec::new() };
        fs::write(directory.path().join("tls.key"), tls.signing_key.serialize_pem())?;
        fs::write(
            directory.path().join("tokens"),
            format!("{},admin,admin,system:masters", server.token),
        )?;
        let kubectl =
            Tool::kubectl(&bench.cache, 37, &write_kubeconfig(&server, directory.path())?)?;
        let binaries = bench.kubernetes.clone();
        let mut this = Self { server, kubectl, binaries, processes: Vec::new(), directory };
        // These URLs name Unix sockets in the working directory.
        let etcd = "unix://localhost:2";
        this.spawn("etcd", &format!("--listen-peer-urls=unix://localhost:1 --listen-client-urls={etcd} --advertise-client-urls={etcd}"))?;
        let flags = format!(
            "--etcd-servers={etcd} --secure-port={port} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --endpoint-reconciler-type=none --tls-cert-file=ca.crt --tls-private-key-file=tls.key --token-auth-file=tokens \
             --authorization-mode=RBAC --service-account-key-file=ca.crt --service-account-signing-key-file=tls.key \
             --service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.96.0.0/16 \
             --disable-admission-plugins=TaintNodesByCondition"
        );
        this.spawn("kube-apiserver", &flags)?;
        let began = Instant::now();
        while this.kubectl.run(&["get", "--raw=/readyz"]).is_err() {
            ensure!(
                began.elapsed() < START_TIMEOUT,
                "kube-apiserver did not start:\n{}",
                this.log()?
            );
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(this)
    }

    /// Returns the standard error of all components.
    pub(crate) fn log(&self) -> std::io::Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.directory.path().join("log"))?).into_owned())
    }

    /// Starts a component, whose CPU time then counts as the server's. Its working directory has the file `kubeconfig`.
    pub(crate) fn spawn(&mut self, name: &str, flags: &str) -> anyhow::Result<()> {
        let log =
            File::options().create(true).append(true).open(self.directory.path().join("log"))?;
        let mut command = Command::new(self.binaries.join(name));
        command.args(flags.split_whitespace()).current_dir(&self.directory).env_clear().stderr(log);
        let process = Child::spawn(command)?;
        self.server.processes.push(process.id());
        self.processes.push(process);
        Ok(())
    }
}

/// Writes `kubeconfig` and `ca.crt` into a directory, and returns the path of the former.
pub(crate) fn write_kubeconfig(server: &Server, directory: &Path) -> anyhow::Result<PathBuf> {
    let cluster = json!({"server": format!("https://127.0.0.1:{}", server.port), "certificate-authority": "ca.crt"});
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "bench",
        "clusters": [{"name": "bench", "cluster": cluster}],
        "users": [{"name": "bench", "user": {"token": server.token}}],
        "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
    });
    fs::write(directory.join("ca.crt"), &server.ca)?;
    let path = directory.join("kubeconfig");
    fs::write(&path, config.to_string())?;
    Ok(path)
}
