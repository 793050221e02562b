//! Main loop of a CEL worker process. Serves requests one at a time until the parent closes the socket.

use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::process::ExitCode;

use crate::Limits;
use crate::interpreter::{Interpreter, Scope, values};
use crate::rule_analysis;
use crate::sandbox::{CpuTimer, confine};
use crate::validation_rules::{self, Node};
use crate::wire::{self, EvaluationResult, Request};

/// Stack size of the evaluator thread. It is large because the parser and the evaluator are recursive; untouched pages
/// use no memory.
const STACK_BYTES: usize = 32 << 20;

/// Entry point of a CEL worker process. Standard input is a socket that carries both requests and responses.
#[must_use]
pub fn serve() -> ExitCode {
    let _ = nix::sys::prctl::set_name(c"cel");
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(serve_requests);
    match thread.map(std::thread::JoinHandle::join) {
        Ok(Ok(Err(error))) if error.kind() == io::ErrorKind::UnexpectedEof => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// The worker's main loop. Reads the limits from the socket on stdin, enters the sandbox, and then answers requests,
/// each with a new CPU time allowance. Returns only on an error or when the parent closes the socket.
fn serve_requests() -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut reader = BufReader::new(&socket);
    let limits: Limits = serde_json::from_slice(&read_frame(&mut reader)?)?;
    let mut cpu_timer = CpuTimer::new()?;
    confine(limits.memory_bytes)?;
    let interpreter = Interpreter::new();
    let mut schemas = HashMap::new();
    loop {
        let request = read_frame(&mut reader)?;
        cpu_timer.grant(limits.processor_time)?;
        let response =
            handle_request(&interpreter, &mut schemas, serde_json::from_slice(&request)?)?;
        (&socket).write_all(&response)?;
    }
}

fn read_frame(reader: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_le_bytes(length) as usize];
    reader.read_exact(&mut frame)?;
    Ok(frame)
}

/// Executes one request of the parent process and returns the response frame. `schemas` caches the CRD schemas that
/// `Learn` stores and that `Judge` validates objects against.
fn handle_request(
    interpreter: &Interpreter,
    schemas: &mut HashMap<usize, Node>,
    request: Request<'_>,
) -> io::Result<Vec<u8>> {
    Ok(match request {
        Request::Check { expressions, variables, results } => {
            let errors = expressions.iter().map(|expression| {
                let checked = interpreter.check(expression, &variables);
                let checked = checked.and_then(|()| interpreter.check_result(expression, &results));
                checked.err().map(|error| error.to_string())
            });
            wire::frame(&errors.collect::<Vec<_>>())
        }
        Request::Evaluate { bindings, variables, expressions, decisions } => {
            let mut scope = Scope::new(interpreter, &variables, decisions.as_deref());
            for (name, value) in bindings.iter() {
                scope.bind(name, values::from_json(value));
            }
            let values = expressions.iter().map(|expression| {
                let json = scope.run(expression).and_then(|value| values::to_json(&value));
                json.map_err(|error| error.to_message())
            });
            let values = values.collect();
            wire::frame(&EvaluationResult { values, questions: scope.into_pending_reviews() })
        }
        Request::Analyze { schema, expressions } => {
            wire::frame(&rule_analysis::analyze(interpreter, &schema, &expressions))
        }
        Request::CheckTypes { variables, expressions } => {
            wire::frame(&interpreter.find_type_errors(&variables, &expressions))
        }
        Request::Learn { number: cache_key, schema, alone: clears_cache } => {
            if clears_cache {
                schemas.clear();
            }
            schemas.insert(cache_key, Node::from_schema(&schema));
            wire::frame(&())
        }
        Request::Judge { schema, object, old } => {
            let schema = schemas.get(&schema).ok_or(io::ErrorKind::NotFound)?;
            wire::frame(&validation_rules::validate(interpreter, schema, &object, old.as_deref()))
        }
    })
}
