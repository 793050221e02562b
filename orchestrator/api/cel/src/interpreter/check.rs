//! Static check for undeclared references in a CEL expression.
//!
//! A declaration is a variable (`object`), one field of a variable (`variables.replicas`) or a constructible type (`Object`).

use std::collections::BTreeSet;

use kube_cel::cel::IdedExpr;
use kube_cel::cel::common::ast::{CallExpr, EntryExpr, Expr, IdedEntryExpr};

use super::macros::Macro;
use super::operators::is_operator;
use super::{Interpreter, values};

pub(super) fn undeclared(
    language: &Interpreter,
    tree: &IdedExpr,
    declared: &[String],
) -> BTreeSet<String> {
    let declared = declared.iter().map(String::as_str).collect();
    let mut search = UndeclaredNames { language, declared, found: BTreeSet::new() };
    search.visit(tree);
    search.found
}

/// Returns the expression as text if it is a dotted name of at most three parts, such as `a.b.c`.
pub(super) fn dotted(mut tree: &IdedExpr) -> Option<String> {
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
    language: &'a Interpreter,
    declared: Vec<&'a str>,
    found: BTreeSet<String>,
}

impl<'a> UndeclaredNames<'a> {
    fn visit(&mut self, tree: &'a IdedExpr) {
        if dotted(tree).is_some_and(|name| self.is_declared(&name)) {
            return;
        }
        match &tree.expr {
            Expr::Literal(_) | Expr::Unspecified => {}
            Expr::Ident(name) => self.need(name),
            Expr::Select(select) => match &select.operand.expr {
                Expr::Ident(name) if name == "variables" && !self.is_declared(name) => {
                    self.need(&format!("variables.{}", select.field));
                }
                _ => self.visit(&select.operand),
            },
            Expr::Call(call) => self.call(call),
            Expr::List(list) => list.elements.iter().for_each(|it| self.visit(it)),
            Expr::Map(map) => self.entries(&map.entries),
            Expr::Struct(object) => {
                self.need(object.type_name.split('.').next().unwrap_or_default());
                self.entries(&object.entries);
            }
            Expr::Comprehension(it) => {
                self.visit(&it.iter_range);
                self.within(&[&it.iter_var, &it.accu_var], [&it.loop_step]);
            }
        }
    }

    fn is_declared(&self, name: &str) -> bool {
        self.declared.contains(&name) || values::type_named(name).is_some()
    }

    fn need(&mut self, name: &str) {
        if !self.is_declared(name) {
            self.found.insert(name.to_owned());
        }
    }

    fn call(&mut self, call: &'a CallExpr) {
        if let Some(it) = Macro::of(call) {
            self.visit(it.target);
            return self.within(&it.binds, it.filter.into_iter().chain([it.body]));
        }
        if self.language.qualified(call).is_none() {
            if !is_operator(&call.func_name) && !self.language.has_function(&call.func_name) {
                self.found.insert(call.func_name.clone());
            }
            if let Some(target) = &call.target {
                self.visit(target);
            }
        }
        self.within(&[], &call.args);
    }

    fn within(&mut self, names: &[&'a str], trees: impl IntoIterator<Item = &'a IdedExpr>) {
        let before = self.declared.len();
        self.declared.extend(names);
        for tree in trees {
            self.visit(tree);
        }
        self.declared.truncate(before);
    }

    fn entries(&mut self, entries: &'a [IdedEntryExpr]) {
        for entry in entries {
            match &entry.expr {
                EntryExpr::StructField(it) => self.visit(&it.value),
                EntryExpr::MapEntry(it) => self.within(&[], [&it.key, &it.value]),
            }
        }
    }
}
