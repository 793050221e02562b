//! Lets an exec'd process outlive its client, as with containerd. The shim kills a process whose connection closes, and
//! a closed pipe or terminal would end it at its next write.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Either, select};
use podium_types::k8s::api::core::v1::Pod;
use podium_types::kinds::podium::backup_plan::{POST_BACKUP_HOOK, PRE_BACKUP_HOOK};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};
use tokio::runtime::Handle;

use super::{ExecSession, Output};

/// The pause between reads of discarded output, which bounds the CPU that a process can cost the node.
const DISCARD_PAUSE: Duration = Duration::from_millis(20);
/// How long a hook's output is still read after its exit, if a process that it left running keeps the pipe open.
const HOOK_OUTPUT_GRACE: Duration = Duration::from_millis(200);
const BUFFER_BYTES: usize = 16 << 10;

/// Sets how long a command lives. A pre-backup hook ends with its client, so that it cannot take a lock after the
/// post-backup hook.
pub(crate) fn set_lifetime(session: ExecSession, pod: &Pod, command: &[String]) -> ExecSession {
    if is_hook(pod, PRE_BACKUP_HOOK, command) {
        close_stderr_at_exit(session)
    } else if is_hook(pod, POST_BACKUP_HOOK, command) {
        close_stderr_at_exit(outlive_client(session))
    } else {
        outlive_client(session)
    }
}

/// Makes a session's stderr end at most [`HOOK_OUTPUT_GRACE`] after its process exits, even if a background process
/// keeps the pipe open.
fn close_stderr_at_exit(session: ExecSession) -> ExecSession {
    let Some(output) = session.stderr else { return session };
    let mut stderr = DrainOnDrop { output, runtime: Handle::current() };
    let (mut writer, reader) = tokio::io::duplex(BUFFER_BYTES);
    let exit = session.exit;
    let forward = async move {
        let copy = pin!(tokio::io::copy(&mut stderr, &mut writer));
        match select(exit, copy).await {
            Either::Left((status, copy)) => {
                let _ = tokio::time::timeout(HOOK_OUTPUT_GRACE, copy).await;
                status
            }
            Either::Right((_, exit)) => exit.await,
        }
    };
    // Dropping the handle ends the task.
    let (task, handle) = forward.remote_handle();
    podium_tasks::spawn(task);
    ExecSession { stderr: Some(Box::pin(reader)), exit: Box::pin(handle), ..session }
}

fn is_hook(pod: &Pod, annotation: &str, command: &[String]) -> bool {
    let hook =
        pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(annotation));
    hook.is_some_and(|hook| {
        serde_json::from_str::<Vec<String>>(hook).is_ok_and(|words| words == command)
    })
}

fn outlive_client(session: ExecSession) -> ExecSession {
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
            let mut buffer = vec![0; BUFFER_BYTES];
            while let Ok(1..) = output.read(&mut buffer).await {
                tokio::time::sleep(DISCARD_PAUSE).await;
            }
        });
    }
}
