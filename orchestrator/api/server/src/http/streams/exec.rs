//! Pod exec and attach (the remote command protocol), over WebSocket ([`channels`]) or the older SPDY ([`streams`]).

mod channels;
mod streams;

use http::Request;
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::http::response::Reply;
use crate::http::{RequestContext, Server};
use crate::status::Status;
use crate::streams::{ExecExit, ExecRequest, ExecSession, TerminalSize};

use super::{spdy, websocket};

impl Server {
    /// Starts an exec or attach session, and relays it over SPDY or a WebSocket in a task of its own.
    pub(in crate::http) async fn run(
        &self,
        context: &RequestContext<'_>,
        pod: &Value,
        container: String,
        attach: bool,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        let query = &context.query;
        let tty = query.flag("tty");
        let options = ExecRequest {
            container,
            command: query.all("command").map(str::to_owned).collect(),
            stdin: query.flag("stdin"),
            stdout: query.flag("stdout"),
            stderr: query.flag("stderr") && !tty,
            tty,
        };
        if !attach && options.command.is_empty() {
            return Err(Status::bad_request(
                "you must specify at least 1 command for the container",
            ));
        }
        if !(options.stdin || options.stdout || options.stderr) {
            return Err(Status::bad_request(
                "you must specify at least 1 of stdin, stdout, stderr",
            ));
        }

        if spdy::is_requested(request.headers()) {
            let (reply, protocol, connection) = spdy::upgrade(request, &streams::PROTOCOLS)?;
            let session = self.start_session(pod, options.clone(), attach).await;
            crate::panics::spawn(async move {
                match connection.await {
                    Ok(connection) => streams::relay(connection, session, &options, protocol).await,
                    Err(error) => super::log_upgrade_failure(&error),
                }
            });
            return Ok(reply);
        }
        let (reply, protocol, socket) = websocket::upgrade(request, &channels::PROTOCOLS)?;
        let first_channel = channels::select_first_channel(&options);
        let session = self.start_session(pod, options, attach).await;
        crate::panics::spawn(async move {
            match socket.await {
                Ok(socket) => channels::relay(socket, session, first_channel, protocol).await,
                Err(error) => super::log_upgrade_failure(&error),
            }
        });
        Ok(reply)
    }

    /// Starts a session. Errors are reported inside the session, because clients treat an HTTP error as an unsupported
    /// protocol.
    async fn start_session(&self, pod: &Value, options: ExecRequest, attach: bool) -> ExecSession {
        let session = if attach {
            self.streams.attach(pod, options).await
        } else {
            self.streams.exec(pod, options).await
        };
        session.unwrap_or_else(failed_session)
    }
}

/// Returns a session that fails immediately.
fn failed_session(status: Status) -> ExecSession {
    let exit = Box::pin(std::future::ready(ExecExit::Failed(status.message)));
    ExecSession { stdin: None, stdout: None, stderr: None, resize: None, exit }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Size {
    width: u16,
    height: u16,
}

fn parse_size(bytes: &[u8]) -> Option<TerminalSize> {
    let size: Size = serde_json::from_slice(bytes).ok()?;
    Some(TerminalSize { columns: size.width, rows: size.height })
}

fn failure(message: String, reason: &str, details: Value) -> Value {
    json!({"metadata": {}, "status": "Failure", "message": message, "reason": reason, "details": details})
}

/// Returns the final message: a Status from protocol v4 on, and plain error text before that.
fn format_exit(exit: ExecExit, protocol: &str) -> Option<String> {
    let status = match exit {
        ExecExit::Code(0) => json!({"metadata": {}, "status": "Success"}),
        ExecExit::Code(code) => {
            let cause = json!({"reason": "ExitCode", "message": code.to_string()});
            let message = format!("command terminated with non-zero exit code: exit status {code}");
            failure(message, "NonZeroExitCode", json!({"causes": [cause]}))
        }
        ExecExit::Failed(message) => {
            let cause = json!({"message": message});
            let mut status = failure(message, "InternalError", json!({"causes": [cause]}));
            status["code"] = json!(500);
            status
        }
    };
    if protocol.starts_with("v4.") || protocol.starts_with("v5.") {
        return Some(status.to_string());
    }
    status.get("message").and_then(Value::as_str).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{ExecExit, TerminalSize, format_exit, parse_size};

    #[test]
    fn exit_codes_use_the_format_kubectl_expects() {
        let v5 = |exit| format_exit(exit, "v5.channel.k8s.io").expect("a Status");
        let status: Value = serde_json::from_str(&v5(ExecExit::Code(7))).expect("JSON");
        assert_eq!(status["reason"], "NonZeroExitCode");
        assert_eq!(status["details"]["causes"], json!([{"reason": "ExitCode", "message": "7"}]));
        assert_eq!(v5(ExecExit::Code(0)), r#"{"metadata":{},"status":"Success"}"#);
        assert!(v5(ExecExit::Failed("no such file".to_owned())).contains("no such file"));
        for old in ["", "channel.k8s.io", "v2.channel.k8s.io", "v3.channel.k8s.io"] {
            assert_eq!(format_exit(ExecExit::Code(0), old), None);
            let text = format_exit(ExecExit::Code(7), old).expect("a text");
            assert!(text.ends_with("exit status 7"), "{text}");
        }
    }

    #[test]
    fn terminal_sizes_parse_and_invalid_ones_are_ignored() {
        let size = TerminalSize { columns: 80, rows: 24 };
        assert_eq!(parse_size(br#"{"Width":80,"Height":24}"#), Some(size));
        assert_eq!(parse_size(b"{}"), None);
        assert_eq!(parse_size(br#"{"Width":80000,"Height":24}"#), None);
    }
}
