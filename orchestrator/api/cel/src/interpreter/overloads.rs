//! Result types and costs of CEL operators and functions.

use std::collections::HashMap;
use std::sync::LazyLock;

use kube_cel::cel::common::ast::operators as op;

use super::types::Type;

/// The parameter types and the result type of an overload.
type Signature = (Vec<&'static str>, &'static str);

static SIGNATURES: LazyLock<HashMap<&str, Vec<Signature>>> = LazyLock::new(|| {
    let mut signatures = HashMap::<_, Vec<_>>::new();
    for line in include_str!("overloads.txt").lines().filter(|line| !line.starts_with('#')) {
        let (names, signature) = line.split_once(": ").expect("function names");
        let (parameters, result) = signature.split_once(" -> ").expect("a result type");
        for name in names.split(' ') {
            signatures.entry(name).or_default().push((parameters.split(' ').collect(), result));
        }
    }
    signatures
});

/// Returns the result type of a call, or `None` if no overload accepts the arguments. A receiver is the first argument.
pub(super) fn find_result_type(function: &str, arguments: &[Type]) -> Option<Type> {
    match (function, arguments) {
        (op::CONDITIONAL, [condition, a, b]) => {
            if condition.may_be("bool") {
                a.unify(b)
            } else {
                None
            }
        }
        (op::EQUALS | op::NOT_EQUALS, [a, b]) => a.unify(b).map(|_| Type::BOOL),
        (op::IN, [a, Type::List(b, _) | Type::Map(b, ..)]) => a.unify(b).map(|_| Type::BOOL),
        (op::IN, [_, other]) => other.may_be("list").then_some(Type::BOOL),
        (op::INDEX | op::OPT_INDEX, [Type::Optional(inner), key]) => {
            Some(Type::Optional(index(inner, key)?.into()))
        }
        (op::OPT_INDEX, [collection, key]) => Some(Type::Optional(index(collection, key)?.into())),
        (op::INDEX, [collection, key]) => index(collection, key),
        (op::ADD, [a @ (Type::List(..) | Type::Scalar("string" | "bytes", _)), b]) => {
            Some(a.unify(b)?.with_size(a.size().saturating_add(b.size())))
        }
        ("optional.of", [inner]) => Some(Type::Optional(inner.clone().into())),
        ("or" | "orValue", [a, _]) if !a.may_be("optional") => None,
        ("or", [a, b]) => a.unify(b),
        ("orValue", [a, b]) => a.element().unify(b),
        ("lowerAscii" | "upperAscii" | "trim" | "substring" | "find" | "findAll", [text, ..])
        | ("split", [text, _]) => {
            Some(declared_result(function, arguments)?.with_size(text.size()))
        }
        _ => declared_result(function, arguments),
    }
}

fn index(collection: &Type, key: &Type) -> Option<Type> {
    let is_valid = match collection {
        Type::List(..) => key.may_be("int"),
        Type::Map(keys, ..) => keys.unify(key).is_some(),
        other => matches!(other, Type::Dyn),
    };
    is_valid.then(|| collection.element())
}

/// Looks up a call's result type among the signatures in `overloads.txt`. Returns `None` if none accepts the arguments,
/// and `dyn` if the function is not listed or the matching signatures disagree. The result `same` stands for the first
/// argument's type, and `element` for its element type. A size of 0 means unknown.
fn declared_result(function: &str, arguments: &[Type]) -> Option<Type> {
    let Some(signatures) = SIGNATURES.get(function) else { return Some(Type::Dyn) };
    let mut matching = signatures.iter().filter(|(parameters, _)| {
        let mut pairs = parameters.iter().zip(arguments);
        parameters.len() == arguments.len()
            && pairs.all(|(names, argument)| names.split('|').any(|name| argument.may_be(name)))
    });
    let (_, declared) = matching.next()?;
    Some(match *declared {
        result if result == "dyn" || matching.any(|(_, other)| *other != result) => Type::Dyn,
        "same" => arguments.first()?.clone().with_size(0),
        "element" => arguments.first()?.element(),
        "strings" => Type::List(Type::STRING.into(), 0),
        name @ ("string" | "bytes") => Type::Scalar(name, 0),
        name => Type::Scalar(name, 1),
    })
}

/// Returns the cost of a call, excluding the cost of evaluating its arguments, in Kubernetes' CEL cost units. Scanning
/// ten bytes costs 1.
pub(super) fn estimate_cost(function: &str, arguments: &[Type]) -> u64 {
    let scan = |argument: &Type| argument.size().div_ceil(10);
    match (function, arguments) {
        (op::LOGICAL_AND | op::LOGICAL_OR | op::CONDITIONAL, _) => 0,
        (
            op::EQUALS
            | op::NOT_EQUALS
            | op::LESS
            | op::LESS_EQUALS
            | op::GREATER
            | op::GREATER_EQUALS,
            [a, b],
        ) => scan(a).min(scan(b)),
        (op::IN, [_, Type::List(_, size)]) => *size,
        (op::ADD, [Type::Scalar(_, a), b]) => a.saturating_add(b.size()).div_ceil(10),
        ("contains", [a, b]) => scan(a).saturating_mul(scan(b)),
        ("matches" | "find" | "findAll", [text, pattern, ..]) => {
            text.size().saturating_add(1).div_ceil(10).saturating_mul(pattern.size().div_ceil(4))
        }
        (
            "isSorted" | "sum" | "min" | "max" | "indexOf" | "lastIndexOf",
            [Type::List(item, size), ..],
        ) => size.saturating_mul((item.size() / 10).saturating_add(1)),
        ("join", [Type::List(item, size), ..]) => size.saturating_mul(item.size()).div_ceil(10),
        ("sets.contains" | "sets.intersects" | "sets.equivalent", [a, b]) => {
            a.size().saturating_mul(b.size())
        }
        ("replace" | "split" | "ip.isCanonical", [text, ..]) => text.size().div_ceil(5),
        ("validate", [_, text]) => scan(text).saturating_mul(32),
        ("startsWith" | "endsWith" | "containsIP" | "containsCIDR", [_, text])
        | (
            "lowerAscii" | "upperAscii" | "trim" | "substring" | "indexOf" | "lastIndexOf" | "url"
            | "ip" | "isIP" | "cidr" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver",
            [text, ..],
        ) => scan(text),
        _ => 1,
    }
}
