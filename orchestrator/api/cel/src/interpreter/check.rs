//! Static check for undeclared references in a CEL expression.
//!
//! A declaration is a variable (`object`), one field of a variable (`variables.replicas`) or a constructible type
//! (`Object`).

use std::collections::BTreeSet;

use kube_cel::cel::IdedExpr;
use kube_cel::cel::common::ast::{CallExpr, EntryExpr, Expr, IdedEntryExpr};

use super::macros::Macro;
use super::operators::is_operator;
use super::{Interpreter, values};

pub(super) fn find_undeclared(
    interpreter: &Interpreter,
    tree: &IdedExpr,
    declared: &[String],
) -> BTreeSet<String> {
    let declared = declared.iter().map(String::as_str).collect();
    let mut search = UndeclaredNames { interpreter, declared, undeclared: BTreeSet::new() };
    search.visit(tree);
    search.undeclared
}

/// Returns the expression as text if it is a dotted name of at most three parts, such as `a.b.c`.
pub(super) fn to_dotted_name(mut tree: &IdedExpr) -> Option<String> {
    let mut suffix = String::new();
    for _ in 0..3 {
        match &tree.expr {
            Expr::Ident(name) => return Some(format!("{name}{suffix}")),
            Expr::Select(select) => {
                suffix = format!(".{}{suffix}", select.field);
                tree = &select.operand;
            }
            _ => break,
        }
    }
    None
}

struct UndeclaredNames<'a> {
    interpreter: &'a Interpreter,
    declared: Vec<&'a str>,
    undeclared: BTreeSet<String>,
}

impl<'a> UndeclaredNames<'a> {
    /// Walks an expression and records the names that it uses but that are not declared.
    fn visit(&mut self, tree: &'a IdedExpr) {
        if to_dotted_name(tree).is_some_and(|name| self.is_declared(&name)) {
            return;
        }
        match &tree.expr {
            Expr::Literal(_) | Expr::Unspecified => {}
            Expr::Ident(name) => self.require(name),
            Expr::Select(select) => match &select.operand.expr {
                Expr::Ident(name) if name == "variables" && !self.is_declared(name) => {
                    self.require(&format!("variables.{}", select.field));
                }
                _ => self.visit(&select.operand),
            },
            Expr::Call(call) => self.visit_call(call),
            Expr::List(list) => list.elements.iter().for_each(|element| self.visit(element)),
            Expr::Map(map) => self.visit_entries(&map.entries),
            Expr::Struct(object) => {
                self.require(object.type_name.split('.').next().unwrap_or_default());
                self.visit_entries(&object.entries);
            }
            Expr::Comprehension(comprehension) => {
                self.visit(&comprehension.iter_range);
                self.visit_with_names(
                    &[&comprehension.iter_var, &comprehension.accu_var],
                    [&comprehension.loop_step],
                );
            }
        }
    }

    fn is_declared(&self, name: &str) -> bool {
        self.declared.contains(&name) || values::type_named(name).is_some()
    }

    fn require(&mut self, name: &str) {
        if !self.is_declared(name) {
            self.undeclared.insert(name.to_owned());
        }
    }

    /// Records the undeclared names in a call. The target of a namespaced function, such as `sets` in `sets.contains`,
    /// is not a variable.
    fn visit_call(&mut self, call: &'a CallExpr) {
        if let Some(macro_call) = Macro::from_call(call) {
            self.visit(macro_call.target);
            return self.visit_with_names(
                &macro_call.variable_names,
                macro_call.filter.into_iter().chain([macro_call.body]),
            );
        }
        if self.interpreter.find_qualified_name(call).is_none() {
            if !is_operator(&call.func_name) && !self.interpreter.has_function(&call.func_name) {
                self.undeclared.insert(call.func_name.clone());
            }
            if let Some(target) = &call.target {
                self.visit(target);
            }
        }
        self.visit_with_names(&[], &call.args);
    }

    fn visit_with_names(
        &mut self,
        names: &[&'a str],
        trees: impl IntoIterator<Item = &'a IdedExpr>,
    ) {
        let before = self.declared.len();
        self.declared.extend(names);
        for tree in trees {
            self.visit(tree);
        }
        self.declared.truncate(before);
    }

    fn visit_entries(&mut self, entries: &'a [IdedEntryExpr]) {
        for entry in entries {
            match &entry.expr {
                EntryExpr::StructField(field) => self.visit(&field.value),
                EntryExpr::MapEntry(pair) => self.visit_with_names(&[], [&pair.key, &pair.value]),
            }
        }
    }
}
