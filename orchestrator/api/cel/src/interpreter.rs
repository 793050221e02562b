//! Interpreter for Kubernetes' dialect of CEL (Common Expression Language).
//!
//! The parser, the value types and the Kubernetes functions come from the CEL library. Podium has its own AST evaluator
//! ([`scope`]), because the library's evaluator deep-copies a field on every selection and returns `false` for a field
//! of a value that has no fields. It also lacks type values, object literals (`JSONPatch{…}`), two-variable macros and
//! lazy evaluation.
//!
//! The type checker ([`type_check`]) knows field types only in CRD validation rules. In other expressions, an unknown
//! field fails at run time.

mod authorizer;
mod check;
mod error;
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

pub(crate) use error::{CompileError, EvaluationError};
pub(crate) use scope::Scope;

/// A CEL value or an evaluation error.
pub(crate) type Outcome = Result<Value, EvaluationError>;

/// Maximum length of an expression. Kubernetes uses the same number, but counts characters instead of bytes.
const EXPRESSION_BYTES_MAX: usize = 100_000;
/// Maximum number of cached programs; more than the number of CRD rules in a large cluster. A full cache is cleared.
const PROGRAMS_MAX: usize = 4096;
const PATTERNS_MAX: usize = 256;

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
    pub(crate) fn check(&self, expression: &str, variables: &[String]) -> Result<(), CompileError> {
        let program = self.compile(expression)?;
        match check::find_undeclared(self, &program.tree, variables).pop_first() {
            Some(name) => Err(CompileError::UndeclaredReference(name)),
            None => Ok(()),
        }
    }

    pub(crate) fn compile(&self, expression: &str) -> Result<Rc<Program>, CompileError> {
        get_or_compile(&self.programs, PROGRAMS_MAX, expression, || {
            if expression.len() > EXPRESSION_BYTES_MAX {
                return Err(CompileError::TooLong);
            }
            let parser = Parser::new().enable_optional_syntax(true);
            let tree = parser.parse(&preprocess::rewrite(expression));
            let tree = tree.map_err(|errors| CompileError::Syntax(errors.to_string()))?;
            let is_transition = check::find_undeclared(self, &tree, &[]).contains("oldSelf");
            Ok(Program { tree, is_transition })
        })
    }

    fn compile_pattern(&self, pattern: &str) -> Result<Rc<Regex>, EvaluationError> {
        get_or_compile(&self.patterns, PATTERNS_MAX, pattern, || {
            let translated = podium_types::re2::translate(pattern);
            let translated =
                translated.map_err(|reason| EvaluationError::Re2Syntax(reason.to_string()))?;
            Ok(Regex::new(&translated)?)
        })
    }

    /// Whether the library has a function of this name.
    fn library_has(&self, function: &str) -> bool {
        let called = self.resolve(function, None, &[]);
        !matches!(called, Err(ExecutionError::UndeclaredReference(_)))
    }

    /// Calls a function of the library.
    fn call(&self, function: &str, this: Option<&Value>, arguments: &[Value]) -> Outcome {
        self.resolve(function, this, arguments).map_err(EvaluationError::from)
    }

    /// Calls a function of the CEL library with evaluated operands. The library evaluates only expressions, so the
    /// receiver `this` is bound to the variable `@` and the arguments to `@0`, `@1` and so on.
    fn resolve(
        &self,
        function: &str,
        this: Option<&Value>,
        arguments: &[Value],
    ) -> Result<Value, ExecutionError> {
        let mut context = self.library.new_inner_scope();
        let mut bind = |name: String, value: &Value| {
            context.add_variable_from_value(name.clone(), value.clone());
            IdedExpr { id: 0, expr: Expr::Ident(name) }
        };
        let target = this.map(|this| Box::new(bind("@".to_owned(), this)));
        let args = arguments
            .iter()
            .enumerate()
            .map(|(index, argument)| bind(format!("@{index}"), argument));
        let call = CallExpr { func_name: function.to_owned(), target, args: args.collect() };
        context.resolve(&IdedExpr { id: 0, expr: Expr::Call(call) })
    }
}

fn get_or_compile<T, E>(
    cache: &RefCell<HashMap<String, Rc<T>>>,
    capacity: usize,
    source: &str,
    compile: impl FnOnce() -> Result<T, E>,
) -> Result<Rc<T>, E> {
    if let Some(cached) = cache.borrow().get(source) {
        return Ok(Rc::clone(cached));
    }
    let compiled = Rc::new(compile()?);
    let mut cache = cache.borrow_mut();
    if cache.len() >= capacity {
        cache.clear();
    }
    cache.insert(source.to_owned(), Rc::clone(&compiled));
    Ok(compiled)
}

fn no_overload<T>() -> Result<T, EvaluationError> {
    Err(EvaluationError::NoOverload)
}
