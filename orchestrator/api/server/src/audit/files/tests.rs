use super::*;

async fn text(directory: &Path) -> String {
    let pieces = read(directory.to_owned()).await.expect("opened");
    let pieces: Vec<Bytes> = pieces.try_collect().await.expect("read");
    String::from_utf8(pieces.concat()).expect("text")
}

#[tokio::test]
async fn rotation_keeps_newest_events_within_the_size_limit() {
    let disk = tempfile::tempdir().expect("a folder");
    let directory = disk.path().join("audit");
    assert_eq!(text(&directory).await, "");
    let room = RetentionLimits { file_bytes: 8, backups: 2 };
    for number in 100..123 {
        append(&directory, room, &[number.to_string().into()]).expect("written");
    }
    assert_eq!(text(&directory).await, "118\n119\n120\n121\n122\n");
    append(&directory, RetentionLimits { backups: 1, ..room }, &["123".into()]).expect("written");
    assert_eq!(list_file_numbers(&directory).expect("listed"), [11, 12]);
}

#[tokio::test]
async fn partial_line_does_not_corrupt_the_next_event() {
    let disk = tempfile::tempdir().expect("a folder");
    fs::write(format_path(disk.path(), 3), "{}\n{\"ki").expect("written");
    let room = RetentionLimits { file_bytes: 100, backups: 1 };
    append(disk.path(), room, &["a".into(), "b".into()]).expect("written");
    assert_eq!(text(disk.path()).await, "{}\n{\"ki\na\nb\n");
}
