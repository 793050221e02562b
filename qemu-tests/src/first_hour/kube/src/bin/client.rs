//! What a program made with `kube` does first, in the namespace that it is told.

use anyhow::{Context as _, ensure};
use futures::{FutureExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{AttachParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

struct Program {
    maps: Api<ConfigMap>,
    pods: Api<Pod>,
}

impl Program {
    async fn create(&self) -> anyhow::Result<()> {
        let map = json!({"metadata": {"name": "settings"}, "data": {"color": "blue"}});
        self.maps.create(&PostParams::default(), &serde_json::from_value(map)?).await?;
        let pod = json!({"metadata": {"name": "web"}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [{
            "name": "web", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["httpd", "-f", "-p", "8080"],
        }]}});
        self.pods.create(&PostParams::default(), &serde_json::from_value(pod)?).await?;
        Ok(())
    }

    async fn patch(&self) -> anyhow::Result<()> {
        let patch = json!({"data": {"color": "red"}});
        let patched =
            self.maps.patch("settings", &PatchParams::default(), &Patch::Merge(patch)).await?;
        ensure!(patched.data.is_some_and(|data| data["color"] == "red"));
        Ok(())
    }

    async fn apply(&self) -> anyhow::Result<()> {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "applied"}, "data": {"color": "green"}});
        let by = PatchParams::apply("client").force();
        let applied = self.maps.patch("applied", &by, &Patch::Apply(map)).await?;
        ensure!(applied.data.is_some_and(|data| data["color"] == "green"));
        Ok(())
    }

    async fn watch(&self) -> anyhow::Result<()> {
        let events = self.pods.watch(&WatchParams::default().timeout(290), "0").await?;
        let mut events = std::pin::pin!(events);
        while let Some(event) = events.try_next().await? {
            let (WatchEvent::Added(pod) | WatchEvent::Modified(pod)) = event else { continue };
            let conditions = pod.status.and_then(|status| status.conditions).unwrap_or_default();
            if conditions.iter().any(|it| it.type_ == "Ready" && it.status == "True") {
                return Ok(());
            }
        }
        anyhow::bail!("the pod does not become ready")
    }

    async fn exec(&self) -> anyhow::Result<()> {
        let mut process =
            self.pods.exec("web", ["echo", "hello"], &AttachParams::default()).await?;
        let mut said = String::new();
        process.stdout().context("no output")?.read_to_string(&mut said).await?;
        process.join().await?;
        ensure!(said == "hello\n", "it says {said:?}");
        Ok(())
    }

    async fn forward(&self) -> anyhow::Result<()> {
        let mut ports = self.pods.portforward("web", &[8080]).await?;
        let mut stream = ports.take_stream(8080).context("no stream")?;
        stream.write_all(b"GET /nothing HTTP/1.0\r\n\r\n").await?;
        let mut answer = [0; 1000];
        let length = stream.read(&mut answer).await?;
        let answer = String::from_utf8_lossy(&answer[..length]).into_owned();
        ensure!(answer.contains("404"), "it says {answer:?}");
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let namespace = std::env::args().nth(1).context("the namespace")?;
    let client = Client::try_default().await?;
    let program = Program {
        maps: Api::namespaced(client.clone(), &namespace),
        pods: Api::namespaced(client, &namespace),
    };
    let steps = [
        ("create", program.create().boxed_local()),
        ("patch", program.patch().boxed_local()),
        ("apply", program.apply().boxed_local()),
        ("watch", program.watch().boxed_local()),
        ("exec", program.exec().boxed_local()),
        ("port-forward", program.forward().boxed_local()),
    ];
    for (name, step) in steps {
        match step.await {
            Ok(()) => println!("{name}: ok"),
            Err(error) => println!("{name}: {}", format!("{error:#}").replace('\n', " ")),
        }
    }
    Ok(())
}
