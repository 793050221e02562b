//! Tests of which changes to a serialized type the format check accepts, and which it rejects.

use serde::Deserialize;
use tempfile::TempDir;

use super::*;

macro_rules! types {
    ($($item:item)*) => {$(#[derive(Serialize, Deserialize)] $item)*};
}

types! {
    struct Original { first: u32, last: u32 }
    struct Renamed { first: u32, #[serde(rename = "last")] second: u32 }
    struct Inserted { first: u32, middle: bool, last: u32 }
    struct Optional { first: u32, last: u32, extra: Option<bool> }
    struct Swapped { last: u32, first: u32 }
    struct Widened { first: u32, last: u64 }
    enum Message<T> { Empty, Full(Vec<Option<T>>) }
    enum Appended { Empty, Full(Vec<Option<Original>>), Extra }
    enum Prepended { Extra, Empty, Full(Vec<Option<Original>>) }
}

fn binary<T: Serialize + DeserializeOwned>(version: u32) -> Format {
    Format::new("demo", version).postcard::<Message<T>>("record")
}

fn json<T: Serialize + DeserializeOwned>(version: u32) -> Format {
    Format::new("demo", version).json::<T>("record")
}

fn recorded(format: &Format) -> TempDir {
    let directory = TempDir::new().unwrap();
    format.verify(directory.path(), "", true).unwrap();
    directory
}

/// Allows writing, which must not help.
#[track_caller]
fn assert_rejected(format: &Format, directory: &TempDir, expected: &str) {
    let message = format.verify(directory.path(), "", true).unwrap_err();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn renamed_type_is_accepted() {
    let directory = recorded(&binary::<Original>(1));
    assert_eq!(binary::<Renamed>(1).verify(directory.path(), "", false), Ok(()));
}

#[test]
fn changed_postcard_struct_is_rejected_even_with_a_new_version() {
    let directory = recorded(&binary::<Original>(1));
    for version in [1, 2] {
        let inserted =
            "record.Full[]?: was struct {first, last}, is now struct {first, middle, last}";
        assert_rejected(&binary::<Inserted>(version), &directory, inserted);
        assert_rejected(&binary::<Optional>(version), &directory, "Undo the change");
        assert_rejected(&binary::<Swapped>(version), &directory, "is now struct {last, first}");
        assert_rejected(&binary::<Widened>(version), &directory, "was u32, is now u64");
    }
}

#[test]
fn new_variant_must_be_last_and_needs_a_new_version() {
    let directory = recorded(&binary::<Message<Original>>(1));
    assert_rejected(&binary::<Prepended>(2), &directory, "no longer compatible");
    assert_rejected(&binary::<Appended>(1), &directory, "Raise its version to 2");
    assert_eq!(binary::<Appended>(2).verify(directory.path(), "", true), Ok(()));
    assert_rejected(&binary::<Message<Original>>(1), &directory, "has a version 2");
}

#[test]
fn new_json_field_must_be_optional_and_needs_a_new_version() {
    let directory = recorded(&json::<Original>(1));
    assert_eq!(json::<Swapped>(1).verify(directory.path(), "", false), Ok(()));
    assert_rejected(&json::<Inserted>(2), &directory, "missing field `middle`");
    assert_rejected(&json::<Optional>(1), &directory, "record.extra?: new");
    assert_eq!(json::<Optional>(2).verify(directory.path(), "", true), Ok(()));
}

#[test]
fn only_a_json_value_may_become_optional() {
    let directory = recorded(&json::<Original>(1));
    assert_eq!(json::<Option<Original>>(2).verify(directory.path(), "", true), Ok(()));
    assert_rejected(&json::<Original>(3), &directory, "is now absent");
    let directory = recorded(&binary::<Original>(1));
    assert_rejected(&binary::<Option<Original>>(2), &directory, "is now absent");
}

#[test]
fn protocol_within_one_image_only_needs_a_new_version() {
    let directory = recorded(&binary::<Original>(1));
    let changed = |version| binary::<Swapped>(version).within_one_image();
    assert_rejected(&changed(1), &directory, "Raise its version to 2");
    assert_eq!(changed(2).verify(directory.path(), "", true), Ok(()));
}

#[test]
fn changed_added_and_removed_bytes_are_rejected() {
    let header = |magic| Format::new("demo", 1).bytes("magic", [magic]);
    let directory = recorded(&header(1));
    assert_rejected(&header(2), &directory, "sample 01: is now written as 02");
    assert_rejected(&header(1).bytes("trailer", [0]), &directory, "trailer: new");
    assert_rejected(&Format::new("demo", 1), &directory, "no longer declared");
}

#[test]
fn missing_fixture_is_written_only_on_request_and_never_for_a_listed_version() {
    let directory = TempDir::new().unwrap();
    let verify = |page, may_write| binary::<Original>(1).verify(directory.path(), page, may_write);
    assert!(verify("", false).unwrap_err().contains(WRITE));
    assert!(verify("| `demo` | 1 | 1234567 |", true).unwrap_err().contains("restore it from git"));
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}
