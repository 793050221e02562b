//! `podium stack`: each behaviour of Docker that a Compose file relies on, and the safety of its data. Needs buildah.

mod behaviour;
mod data;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::Rig;
use tempfile::TempDir;

/// Starts every Compose file: `*idle` does nothing, and `*web` serves /www on port 80.
const ANCHORS: &str = "
x-idle: &idle {image: busybox, init: true, command: sleep 3600}
x-web: &web {image: busybox, init: true, command: httpd -f -h /www}
";

mod native {
    use podium_qemu_tests::scenario::{Rig, native_options};

    #[test]
    fn compose_files_run_as_in_docker() -> anyhow::Result<()> {
        Rig::boot(&native_options("compose", 2)?)?
            .run_chosen(&[super::behaviour::SCENARIOS, super::data::SCENARIOS])
    }
}

/// A project's directory, and the stack that it is deployed as.
struct Project {
    stack: &'static str,
    directory: TempDir,
    kubeconfig: PathBuf,
}

impl Project {
    fn new(rig: &Rig, stack: &'static str) -> anyhow::Result<Self> {
        Ok(Self {
            stack,
            directory: tempfile::tempdir()?,
            kubeconfig: rig.cluster.layout().kubeconfig(),
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, content: &str) -> anyhow::Result<()> {
        fs::create_dir_all(self.path(name).parent().context("no directory")?)?;
        Ok(fs::write(self.path(name), content)?)
    }

    /// Runs `podium stack VERB STACK OPTIONS`, and returns all of its output.
    fn run(&self, verb: &str, options: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
        command
            .args(["stack", verb, self.stack])
            .args(options)
            .arg("--kubeconfig")
            .arg(&self.kubeconfig);
        // The environment takes precedence over `.env`, and make exports variables such as IMAGE.
        let inherited = std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME");
        let output = command
            .current_dir(self.directory.path())
            .env_clear()
            .envs(inherited)
            .env("CONTAINERS_STORAGE_CONF", self.path("storage.conf"))
            .output()?;
        let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        ensure!(output.status.success(), "podium stack {verb} failed:\n{text}");
        Ok(text)
    }

    fn deploy(&self, compose: &str) -> anyhow::Result<String> {
        self.write("compose.yaml", &format!("{ANCHORS}{compose}"))?;
        self.run("deploy", &["--builder=buildah", "--volume-size=32Mi", "--timeout=4m"])
    }

    fn kubectl(&self, rig: &Rig, arguments: &str) -> anyhow::Result<String> {
        rig.kubectl.run(&[vec!["--namespace", self.stack], arguments.split(' ').collect()].concat())
    }

    /// Runs a script in a service, and returns its output without the last line end.
    fn exec(&self, rig: &Rig, service: &str, script: &str) -> anyhow::Result<String> {
        let target = format!("deployment/{service}");
        Ok(rig
            .kubectl
            .run(&["exec", "--namespace", self.stack, &target, "--", "sh", "-c", script])?
            .trim_end()
            .to_owned())
    }

    fn expect(&self, rig: &Rig, service: &str, script: &str, expected: &str) -> anyhow::Result<()> {
        let output = self.exec(rig, service, script)?;
        ensure!(output == expected, "{service}: `{script}` prints {output:?}, not {expected:?}");
        Ok(())
    }
}

fn expect_text(output: &str, expected: &str) -> anyhow::Result<()> {
    ensure!(output.contains(expected), "{expected:?} is not in:\n{output}");
    Ok(())
}
