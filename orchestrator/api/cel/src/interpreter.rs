//! Interpreter for Kubernetes' dialect of CEL (Common Expression Language).
//!
//! The parser, the value types and the Kubernetes functions come from the CEL library. Podium has its own AST evaluator ([`scope`]),
//! because the library's evaluator deep-copies a field on every selection and returns `false` for a field of a value that has no fields. It
//! also lacks type values, object literals (`JSONPatch{…}`), two-variable macros and lazy evaluation.
//!
//! The type checker ([`type_check`]) knows field types only in CRD validation rules. In other expressions, an unknown field fails at run
//! time.

mod authorizer;
mod check;
mod functions;
mod macros;
mod operators;
mod overloads;
mod preprocess;
mod scope;
#[cfg(test)]
mod tests;
mod type_check;
pub(crate) mod types;
pub(crate) mod values;

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use kube_cel::KubeCelExt as _;
use kube_cel::cel::common::ast::{CallExpr, Expr};
use kube_cel::cel::parser::Parser;
use kube_cel::cel::{Context, ExecutionError, IdedExpr, Value};
use regex::Regex;

pub(crate) use scope::Scope;

/// A CEL value or an evaluation error.
pub(crate) type Outcome = Result<Value, String>;

/// Kubernetes has the same limit, but counts characters.
const EXPRESSION_BYTES_MAX: usize = 100_000;
/// Size of the program cache, which exceeds the number of CRD rules in a large cluster. A full cache is cleared.
const PROGRAMS_MAX: usize = 4096;
const PATTERNS_MAX: usize = 256;
/// Errors are truncated because they may quote an entire object.
const ERROR_CHARACTERS_MAX: usize = 1000;
const NO_OVERLOAD: &str = "no such overload";

/// The CEL function library, with caches of parsed expressions and compiled regular expressions.
pub(crate) struct Interpreter {
    library: Context<'static>,
    programs: RefCell<HashMap<String, Rc<Program>>>,
    patterns: RefCell<HashMap<String, Rc<Regex>>>,
}

/// A parsed CEL expression.
pub(crate) struct Program {
    tree: IdedExpr,
    /// Whether the expression refers to `oldSelf`.
    pub(crate) is_transition: bool,
}

impl Interpreter {
    pub(crate) fn new() -> Self {
        let library = Context::default().with_all();
        Self { library, programs: RefCell::default(), patterns: RefCell::default() }
    }

    /// Checks that an expression parses and refers only to `variables` and to known functions.
    pub(crate) fn check(&self, expression: &str, variables: &[String]) -> Result<(), String> {
        let program = self.program(expression)?;
        let Some(name) = check::undeclared(self, &program.tree, variables).into_iter().next()
        else {
            return Ok(());
        };
        Err(format!("compilation failed: ERROR: <input>: undeclared reference to '{name}'"))
    }

    pub(crate) fn program(&self, expression: &str) -> Result<Rc<Program>, String> {
        cached(&self.programs, PROGRAMS_MAX, expression, || {
            if expression.len() > EXPRESSION_BYTES_MAX {
                return Err(format!(
                    "compilation failed: expression is longer than {EXPRESSION_BYTES_MAX} bytes"
                ));
            }
            let tree =
                Parser::new().enable_optional_syntax(true).parse(&preprocess::plain(expression));
            let tree =
                tree.map_err(|errors| truncate_error(&format!("compilation failed: {errors}")))?;
            let is_transition = check::undeclared(self, &tree, &[]).contains("oldSelf");
            Ok(Program { tree, is_transition })
        })
    }

    fn pattern(&self, pattern: &str) -> Result<Rc<Regex>, String> {
        cached(&self.patterns, PATTERNS_MAX, pattern, || {
            Regex::new(&podium_types::re2::translate(pattern)?)
                .map_err(|error| truncate_error(&error.to_string()))
        })
    }

    /// Whether the library has a function of this name.
    fn has(&self, function: &str) -> bool {
        let called = self.resolve(function, None, &[]);
        !matches!(called, Err(ExecutionError::UndeclaredReference(_)))
    }

    /// Calls a function of the library.
    fn call(&self, function: &str, this: Option<&Value>, arguments: &[Value]) -> Outcome {
        self.resolve(function, this, arguments).map_err(|error| error_message(&error))
    }

    fn resolve(
        &self,
        function: &str,
        this: Option<&Value>,
        arguments: &[Value],
    ) -> Result<Value, ExecutionError> {
        let mut context = self.library.new_inner_scope();
        let mut named = |name: String, value: &Value| {
            context.add_variable_from_value(name.clone(), value.clone());
            IdedExpr { id: 0, expr: Expr::Ident(name) }
        };
        let target = this.map(|this| Box::new(named("@".to_owned(), this)));
        let args = arguments.iter().enumerate().map(|(at, it)| named(format!("@{at}"), it));
        let call = CallExpr { func_name: function.to_owned(), target, args: args.collect() };
        context.resolve(&IdedExpr { id: 0, expr: Expr::Call(call) })
    }
}

fn cached<Made>(
    memory: &RefCell<HashMap<String, Rc<Made>>>,
    capacity: usize,
    text: &str,
    make: impl FnOnce() -> Result<Made, String>,
) -> Result<Rc<Made>, String> {
    if let Some(known) = memory.borrow().get(text) {
        return Ok(Rc::clone(known));
    }
    let made = Rc::new(make()?);
    let mut memory = memory.borrow_mut();
    if memory.len() >= capacity {
        memory.clear();
    }
    memory.insert(text.to_owned(), Rc::clone(&made));
    Ok(made)
}

/// Formats a library error with the wording of Kubernetes' CEL.
fn error_message(error: &ExecutionError) -> String {
    match error {
        ExecutionError::NoSuchOverload
        | ExecutionError::UnsupportedBinaryOperator(..)
        | ExecutionError::UnexpectedType { .. } => NO_OVERLOAD.to_owned(),
        ExecutionError::DivisionByZero(_) => "division by zero".to_owned(),
        ExecutionError::RemainderByZero(_) => "modulus by zero".to_owned(),
        ExecutionError::Overflow(..) => "integer overflow".to_owned(),
        other => truncate_error(&other.to_string()),
    }
}

fn truncate_error(error: &str) -> String {
    error.chars().take(ERROR_CHARACTERS_MAX).collect()
}

fn no_overload<T>() -> Result<T, String> {
    Err(NO_OVERLOAD.to_owned())
}
