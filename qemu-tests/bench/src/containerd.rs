//! Debian's containerd and runc as a peer, called through the CRI as the kubelet does. They run in a privileged pod of a native machine, and
//! so have the same disk and cgroup hierarchy as Podium's runtime.

use std::path::Path;

use anyhow::bail;
use podium_local_cluster::debian;
use podium_local_cluster::registry::content::{self, Image};
use podium_qemu_tests::scenario::Rig;
use podium_types::protobuf::{Message, WireValue};
use tokio::net::UnixStream;

use crate::grpc::{self, Sender};

const PACKAGES: [&str; 5] =
    ["containerd", "runc", "containernetworking-plugins", "libc6", "libseccomp2"];
const PROGRAMS: [&str; 6] = [
    "usr/bin/containerd",
    "usr/bin/containerd-shim-runc-v2",
    "usr/sbin/runc",
    "usr/lib/cni/ptp",
    "usr/lib/cni/host-local",
    "usr/lib/cni/loopback",
];

pub(crate) fn build_image(cache: &Path) -> anyhow::Result<Image> {
    let tree = debian::unpack(cache, "containerd", &PACKAGES)?;
    let mut image = content::busybox_and_libraries(cache, &tree)?;
    (image.name, image.tags) = ("bench/containerd", &["latest"]);
    PROGRAMS.iter().try_fold(image, |image, path| image.with(path, &tree.join(path)))
}

pub(crate) fn start(rig: &Rig) -> anyhow::Result<()> {
    rig.apply(include_str!("containerd.yaml"))?;
    rig.wait_for_pods("default", &["containerd"])
}

pub(crate) struct Containerd(Sender);

impl Containerd {
    /// Connects through the file system of the machine's `node` process.
    pub(crate) async fn connect(node: u32) -> anyhow::Result<Self> {
        let socket =
            UnixStream::connect(format!("/proc/{node}/root/run/peer/containerd.sock")).await?;
        grpc::connect(socket).await.map(Self)
    }

    pub(crate) async fn pull(&self, image: &str) -> anyhow::Result<()> {
        self.call("ImageService/PullImage", &[(1, &encode(&[(1, image.as_bytes())]))])
            .await
            .map(drop)
    }

    /// Starts a pod with an IP address and one container.
    pub(crate) async fn start_pod(&self, name: &str, image: &str) -> anyhow::Result<()> {
        let (log, name) = (format!("{name}.log"), name.as_bytes());
        let metadata = encode(&[(1, name), (2, name), (3, b"default")]);
        let pod = encode(&[(1, &metadata), (2, name), (3, b"/var/lib/containerd"), (8, b"")]);
        let sandbox = self.call("RuntimeService/RunPodSandbox", &[(1, &pod)]).await?;
        let config = encode(&[
            (1, &encode(&[(1, name)])),
            (2, &encode(&[(1, image.as_bytes())])),
            (11, log.as_bytes()),
            (15, b""),
        ]);
        let container = self
            .call(
                "RuntimeService/CreateContainer",
                &[(1, read_id(&sandbox)?), (2, &config), (3, &pod)],
            )
            .await?;
        self.call("RuntimeService/StartContainer", &[(1, read_id(&container)?)]).await.map(drop)
    }

    async fn call(&self, method: &str, fields: &[(u32, &[u8])]) -> anyhow::Result<bytes::Bytes> {
        grpc::call(&mut self.0.clone(), &format!("runtime.v1.{method}"), &encode(fields)).await
    }
}

/// Encodes strings and messages by their field numbers in the CRI's `api.proto`.
fn encode(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut message = Message::default();
    for (number, bytes) in fields {
        message.bytes(*number, bytes);
    }
    message.into_bytes()
}

fn read_id(response: &[u8]) -> anyhow::Result<&[u8]> {
    let Some(WireValue::Bytes(id)) = grpc::field(response, 1) else {
        bail!("containerd returned no ID")
    };
    Ok(id)
}
