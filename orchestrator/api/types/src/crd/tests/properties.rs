//! Property tests over arbitrary CRD schemas and objects.

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::{crd, lines, read, widget, widgets};
use crate::crd::prune;
use crate::resource::of;
use crate::schema::{FieldValidation, decode};
use crate::{canonical, validation};

fn name() -> impl Strategy<Value = String> {
    select(&["a", "b", "c"][..]).prop_map(str::to_owned)
}

fn any_value() -> impl Strategy<Value = Value> {
    let leaf = select(vec![json!(null), json!(true), json!(1), json!(2.0), json!(0.5), json!("a")]);
    leaf.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            prop::collection::btree_map(name(), inner, 0..3).prop_map(Value::from_iter),
        ]
    })
}

/// Generates a structural schema and a value that usually satisfies it.
fn case() -> impl Strategy<Value = (Value, Value)> {
    let leaf = select(vec![
        (json!({"type": "integer", "maximum": 2}), json!(2.0)),
        (json!({"type": "number", "default": 1.0}), json!(null)),
        (json!({"type": "string", "nullable": true, "default": "a"}), json!(null)),
        (json!({"type": "string", "pattern": "^a$"}), json!("a")),
        (json!({"x-kubernetes-int-or-string": true}), json!(1)),
        (json!({"x-kubernetes-preserve-unknown-fields": true}), json!({"a": [null, 1.0]})),
    ]);
    let spoil = |(case, other): ((Value, Value), Option<Value>)| (case.0, other.unwrap_or(case.1));
    let leaf = (leaf, prop::option::weighted(0.1, any_value())).prop_map(spoil);
    leaf.prop_recursive(4, 24, 3, |inner| {
        let named = prop::collection::btree_map(name(), (inner.clone(), any::<bool>()), 0..3);
        let object = (named, any::<[bool; 2]>(), any_value()).prop_map(|(named, flags, other)| {
            let (mut schema, mut value) = (json!({"type": "object"}), json!({"other": other}));
            for (name, ((below, given), is_sent)) in named {
                schema["properties"][&name] = below;
                if is_sent {
                    value[&name] = given;
                }
            }
            if flags[0] {
                schema["x-kubernetes-preserve-unknown-fields"] = json!(true);
            }
            if flags[1] {
                schema["default"] = json!({});
            }
            (schema, value)
        });
        prop_oneof![
            2 => object,
            1 => inner.clone().prop_map(|(schema, it)| (json!({"type": "array", "items": schema}), json!([it, it]))),
            1 => inner.prop_map(|(schema, it)| (json!({"type": "object", "additionalProperties": schema}), json!({"k": it}))),
        ]
    })
}

proptest! {
    #[test]
    fn pruning_and_defaulting_are_idempotent((schema, spec) in case()) {
        let kind = of("CustomResourceDefinition");
        prop_assert_eq!(lines(&validation::create(&kind.definition, &crd(schema.clone()))), [""; 0]);
        let widgets = widgets(schema);
        let once = read(&widgets, widget(spec));
        let mut again = once.clone();
        prune(&widgets, &mut again);
        prop_assert_eq!(&again, &once);
        widgets.rules.set_defaults(&mut again);
        prop_assert_eq!(&again, &once);
    }

    #[test]
    fn stored_object_is_valid_and_can_be_written_back((schema, spec) in case(), other in any_value()) {
        let widgets = widgets(schema);
        let object = read(&widgets, widget(spec));
        prop_assume!(validation::create(&widgets, &object).is_empty());
        let back = decode(&widgets.versions[0].kind, &canonical::encode(&object), FieldValidation::Strict);
        prop_assert_eq!(back.map(|it| it.object), Ok(object.clone()));
        // Ratcheting never lets a valid object become invalid.
        let new = read(&widgets, widget(other));
        prop_assert_eq!(validation::update(&widgets, &new, &object), validation::create(&widgets, &new));
    }
}
