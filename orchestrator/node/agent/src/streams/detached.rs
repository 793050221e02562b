//! Lets an exec'd process outlive its client, as with containerd. The shim kills a process whose connection closes, and a closed pipe or
//! terminal would end it at its next write.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use podium_types::k8s::api::core::v1::Pod;
use podium_types::kinds::podium::backup_plan::PRE_BACKUP_HOOK;
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};
use tokio::runtime::Handle;

use super::{ExecSession, Output};

/// The pause between reads of discarded output, which bounds the CPU that a process can cost the node.
const DISCARD_PAUSE: Duration = Duration::from_millis(20);

/// Whether a command is the pod's pre-backup hook. That ends with its client, so that it cannot take a lock after the post-backup hook.
pub(crate) fn is_pre_backup_hook(pod: &Pod, command: &[String]) -> bool {
    let hook =
        pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(PRE_BACKUP_HOOK));
    hook.is_some_and(|hook| {
        serde_json::from_str::<Vec<String>>(hook).is_ok_and(|words| words == command)
    })
}

pub(crate) fn outlive_client(session: ExecSession) -> ExecSession {
    let keep_open = |output| Box::pin(DrainOnDrop { output, runtime: Handle::current() }) as Output;
    let waiting = podium_tasks::spawn(session.exit);
    ExecSession {
        stdout: session.stdout.map(keep_open),
        stderr: session.stderr.map(keep_open),
        exit: Box::pin(async move { waiting.await.map_err(io::Error::from)? }),
        ..session
    }
}

struct DrainOnDrop {
    output: Output,
    runtime: Handle,
}

impl AsyncRead for DrainOnDrop {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.output.as_mut().poll_read(context, buffer)
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        let mut output = std::mem::replace(&mut self.output, Box::pin(tokio::io::empty()));
        self.runtime.spawn(async move {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(1..) = output.read(&mut buffer).await {
                tokio::time::sleep(DISCARD_PAUSE).await;
            }
        });
    }
}
