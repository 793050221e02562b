//! Local clusters as a test author uses them: from a shell in a project's directory, with only the CLI and kubectl.

mod long;
mod native;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::{image, project};
use podium_qemu_tests::tools::Tool;

/// A directory whose clusters are deleted on drop.
struct Project {
    directory: tempfile::TempDir,
    cache: PathBuf,
}

impl Project {
    fn create() -> anyhow::Result<Self> {
        let cache = project().canonicalize()?.join(".podium/cache");
        let directory = tempfile::tempdir()?;
        let root = directory.path();
        [&root.join(".podium"), &root.join("bin"), &cache]
            .into_iter()
            .try_for_each(fs::create_dir_all)?;
        let podium = std::env::var_os("PODIUM").context("PODIUM is not set")?;
        symlink(Path::new(&podium).canonicalize()?, root.join("bin/podium"))?;
        symlink(
            Tool::kubectl(&cache, 37, Path::new(""))?.command(&[]).get_program(),
            root.join("bin/kubectl"),
        )?;
        symlink(image()?.canonicalize()?, root.join(".podium/image"))?;
        symlink(&cache, root.join(".podium/cache"))?;
        symlink(project().canonicalize()?.join("examples"), root.join("examples"))?;
        Ok(Self { directory, cache })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.path(name);
        fs::create_dir_all(path.with_file_name(""))?;
        Ok(fs::write(path, text)?)
    }

    /// Returns the trimmed output. `kubectl` reaches the cluster `demo`.
    fn run(&self, script: &str) -> anyhow::Result<String> {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&self.directory);
        shell.env("PATH", format!("{}:{}", self.path("bin").display(), std::env::var("PATH")?));
        shell
            .env_remove("PODIUM_DIR")
            .env("KUBECONFIG", self.path(".podium/clusters/demo/kubeconfig"));
        shell.env("no_proxy", "127.0.0.1");
        let output = debian::run(shell).with_context(|| script.to_owned())?;
        Ok(String::from_utf8(output)?.trim().to_owned())
    }

    /// Returns the page at `address`, once that answers.
    fn fetch(&self, address: &str) -> anyhow::Result<String> {
        self.run(&format!(
            "curl -fsS --max-time 5 --retry 60 --retry-delay 1 --retry-all-errors http://{address}"
        ))
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        let _ = self.run("for name in $(ls .podium/clusters); do podium down --name $name --force --delete --yes || true; done");
    }
}

/// A pod on `machine` that serves the machine's `/srv/site`, and mounts its `/var/out`.
fn describe_site_pod(machine: &str, image: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: site, labels: {{app: site}}}}
spec:
  nodeName: {machine}
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: {image}
    command: [httpd, -f, -h, /site]
    readinessProbe: {{tcpSocket: {{port: 80}}, periodSeconds: 1}}
    volumeMounts: [{{name: site, mountPath: /site}}, {{name: out, mountPath: /out}}]
  volumes: [{{name: site, hostPath: {{path: /srv/site}}}}, {{name: out, hostPath: {{path: /var/out}}}}]
"
    )
}

/// Checks the mounts of [`describe_site_pod`]: `site` read-only, and `out` writable.
fn check_mounts(project: &Project) -> anyhow::Result<()> {
    project.run(
        "echo added >site/later; test $(kubectl exec site -- cat /site/later) = added; rm site/later
         kubectl exec site -- sh -c 'echo written >/out/file'; test $(cat out/file) = written; rm out/file",
    )?;
    podium_qemu_tests::scenario::refused(
        project.run("kubectl exec site -- touch /site/new"),
        "Read-only",
    )
    .map(drop)
}
