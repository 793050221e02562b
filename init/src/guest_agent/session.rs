//! I/O-free server of the QEMU Guest Agent Protocol: a stream of JSON requests, each answered by one line.
//!
//! Only [`COMMANDS`] exist. The host cannot run programs, access files or freeze file systems.

use std::io;

use podium_init::protocol::ShutdownKind;
use serde_json::{Deserializer, Value, json};

const COMMANDS: [&str; 6] = [
    "guest-info",
    "guest-network-get-interfaces",
    "guest-ping",
    "guest-shutdown",
    "guest-sync",
    "guest-sync-delimited",
];
/// A byte that is invalid in JSON. It discards a previous client's partial request, and precedes the reply to
/// `guest-sync-delimited`.
const DELIMITER: u8 = 0xff;
/// The supported requests have less than 200 bytes.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The state of the connection to the host.
pub(super) struct Session {
    version: String,
    interfaces: fn() -> io::Result<Value>,
    /// The start of an incomplete request.
    pending: Vec<u8>,
}

/// Input that is not a request.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("JSON parse error: {0}")]
    Syntax(serde_json::Error),
    #[error("the request is larger than {REQUEST_BYTES_MAX} bytes")]
    TooLarge,
}

enum Outcome {
    Return(Value),
    Delimited(Value),
    /// An error class and a description.
    Error(&'static str, String),
    /// Has no reply: the client waits for the VM to stop.
    Shutdown(ShutdownKind),
}

impl Session {
    pub(super) fn new(version: String, interfaces: fn() -> io::Result<Value>) -> Self {
        Self { version, interfaces, pending: Vec::new() }
    }

    /// Discards an incomplete request.
    pub(super) fn reset(&mut self) {
        self.pending.clear();
    }

    /// Appends the replies to all complete requests to `output`. Stops at a shutdown request, and returns it.
    pub(super) fn receive(&mut self, input: &[u8], output: &mut Vec<u8>) -> Option<ShutdownKind> {
        for (index, part) in input.split(|byte| *byte == DELIMITER).enumerate() {
            // The client sends a delimiter to discard an incomplete request.
            if index > 0 {
                self.reset();
            }
            self.pending.extend_from_slice(part);
            while let Some(request) = self.next_request() {
                let id = request.as_ref().ok().and_then(|request| request.get("id")).cloned();
                let outcome = request.map_or_else(failure, |request| self.execute(&request));
                let (key, value) = match outcome {
                    Outcome::Return(value) => ("return", value),
                    Outcome::Delimited(value) => {
                        output.push(DELIMITER);
                        ("return", value)
                    }
                    Outcome::Error(class, text) => ("error", json!({"class": class, "desc": text})),
                    Outcome::Shutdown(kind) => return Some(kind),
                };
                let reply: Value =
                    [(key, value)].into_iter().chain(id.map(|id| ("id", id))).collect();
                output.extend_from_slice(format!("{reply}\n").as_bytes());
            }
        }
        None
    }

    /// Takes the next complete request. After a syntax error, parsing continues on the next line.
    fn next_request(&mut self) -> Option<Result<Value, RequestError>> {
        let mut values = Deserializer::from_slice(&self.pending).into_iter::<Value>();
        let (request, length) = match values.next() {
            Some(Ok(request)) => (Some(Ok(request)), values.byte_offset()),
            Some(Err(error)) if !error.is_eof() => {
                let lines = self.pending.split_inclusive(|byte| *byte == b'\n').take(error.line());
                let skipped_bytes = lines.map(<[u8]>::len).sum::<usize>().max(1);
                (Some(Err(RequestError::Syntax(error))), skipped_bytes)
            }
            Some(Err(_)) if self.pending.len() <= REQUEST_BYTES_MAX => return None,
            Some(Err(_)) => (Some(Err(RequestError::TooLarge)), self.pending.len()),
            None => (None, self.pending.len()),
        };
        self.pending.drain(..length);
        request
    }

    /// Executes one QEMU guest agent command.
    fn execute(&self, request: &Value) -> Outcome {
        let Some(command) = request.get("execute").and_then(Value::as_str) else {
            return failure("the request has no string 'execute'");
        };
        let argument = |name| request.get("arguments").and_then(|arguments| arguments.get(name));
        match command {
            "guest-sync" | "guest-sync-delimited" => {
                match argument("id").filter(|id| id.is_i64()) {
                    Some(id) if command == "guest-sync" => Outcome::Return(id.clone()),
                    Some(id) => Outcome::Delimited(id.clone()),
                    None => failure("the argument 'id' must be an integer"),
                }
            }
            "guest-ping" => Outcome::Return(json!({})),
            "guest-info" => {
                let commands = COMMANDS.map(|name| {
                    json!({"name": name, "enabled": true, "success-response": name != "guest-shutdown"})
                });
                Outcome::Return(json!({"version": self.version, "supported_commands": commands}))
            }
            "guest-network-get-interfaces" => {
                (self.interfaces)().map_or_else(failure, Outcome::Return)
            }
            "guest-shutdown" => match argument("mode").map(Value::as_str) {
                None | Some(Some("powerdown" | "halt")) => {
                    Outcome::Shutdown(ShutdownKind::PowerOff)
                }
                Some(Some("reboot")) => Outcome::Shutdown(ShutdownKind::Reboot),
                Some(_) => failure("the argument 'mode' must be powerdown, halt or reboot"),
            },
            _ => Outcome::Error(
                "CommandNotFound",
                format!("The command {command} has not been found"),
            ),
        }
    }
}

fn failure(reason: impl std::fmt::Display) -> Outcome {
    Outcome::Error("GenericError", reason.to_string())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn exchange(input: &[u8], read_size: usize) -> (Vec<u8>, Option<ShutdownKind>) {
        let mut session = Session::new("1.2.3".to_owned(), || Ok(json!([])));
        let mut output = Vec::new();
        let shutdown = input.chunks(read_size).find_map(|part| session.receive(part, &mut output));
        (output, shutdown)
    }

    fn replies(input: &str) -> Vec<Value> {
        let (output, shutdown) = exchange(input.as_bytes(), 4096);
        assert_eq!(shutdown, None);
        Deserializer::from_slice(&output).into_iter().map(|it| it.expect("JSON")).collect()
    }

    #[test]
    fn shutdown_follows_synchronization_for_any_read_size() {
        // As Proxmox sends them.
        let input = b"{\"execute\":\"guest-sync-delimited\",\"arguments\":{\"id\":4201}}\n\
                      {\"execute\":\"guest-shutdown\",\"arguments\":{}}\n";
        for read_size in 1..=input.len() {
            let expected = (b"\xff{\"return\":4201}\n".to_vec(), Some(ShutdownKind::PowerOff));
            assert_eq!(exchange(input, read_size), expected);
        }
        let reboot = br#"{"execute": "guest-shutdown", "arguments": {"mode": "reboot"}}"#;
        assert_eq!(exchange(reboot, 9), (Vec::new(), Some(ShutdownKind::Reboot)));
    }

    #[test]
    fn invalid_requests_get_errors_and_do_not_affect_the_next() {
        for (request, class) in [
            (r#"{"execute": "guest-exec", "arguments": {"path": "/node"}}"#, "CommandNotFound"),
            (r#"{"execute": "guest-file-open"}"#, "CommandNotFound"),
            (r#"{"execute": "guest-shutdown", "arguments": {"mode": "now"}}"#, "GenericError"),
            (r#"{"execute": "guest-sync"}"#, "GenericError"),
            ("[]", "GenericError"),
            ("{ping}", "GenericError"),
        ] {
            let replies =
                replies(&format!("\n{request}\n{{\"execute\": \"guest-ping\", \"id\": 7}}"));
            assert_eq!(replies[0]["error"]["class"], class, "{request}");
            assert_eq!(replies[1..], [json!({"return": {}, "id": 7})], "{request}");
        }
        let endless = replies(&format!("\"{}", "a".repeat(REQUEST_BYTES_MAX)));
        assert_eq!(endless[0]["error"]["desc"], "the request is larger than 65536 bytes");
    }

    #[test]
    fn info_lists_only_commands_that_exist() {
        let info = &replies(r#"{"execute": "guest-info"}"#)[0]["return"];
        assert_eq!(info["version"], "1.2.3");
        for command in info["supported_commands"].as_array().expect("a list") {
            let request = json!({"execute": command["name"], "arguments": {"id": 1}});
            let (output, _) = exchange(request.to_string().as_bytes(), 4096);
            let has_returned = String::from_utf8_lossy(&output).contains("\"return\"");
            assert_eq!(command["success-response"], has_returned, "{command}");
        }
    }

    proptest! {
        #[test]
        fn delimiter_recovers_from_any_input(noise in "[\\[\\]{}\":,a1 \n\\\\]{0,40}") {
            let sync = br#"{"execute": "guest-sync", "arguments": {"id": 5}}"#;
            let (output, _) = exchange(&[noise.as_bytes(), &[DELIMITER], sync].concat(), 7);
            let is_synchronized = output.ends_with(b"{\"return\":5}\n");
            prop_assert!(is_synchronized);
        }
    }
}
