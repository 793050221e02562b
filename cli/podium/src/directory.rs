//! The default of `--dir`: `.podium` in the working directory if it exists, otherwise the user's XDG state directory.

use std::path::{Path, PathBuf};

use podium_local_cluster::locations::Locations;

use crate::{Arguments, Cluster, Command, image, progress, rig};

/// Returns the CLI's data directory. That is `--dir` if it was given or exists, or if the command creates it.
/// Otherwise, it is the user's XDG state directory.
pub(crate) fn choose(arguments: &Arguments) -> PathBuf {
    let local = &arguments.dir;
    if !arguments.is_default_dir || local.is_dir() {
        return local.clone();
    }
    match Locations::from_environment().state {
        Some(state) if creates_local(&arguments.command) && std::fs::create_dir(local).is_ok() => {
            note_hidden_clusters(local, &state);
            local.clone()
        }
        // A concurrent command may have just created it.
        Some(state) if !local.is_dir() => state,
        _ => local.clone(),
    }
}

/// Scripts expect these commands to write to `.podium`, even in an empty working directory.
fn creates_local(command: &Command) -> bool {
    match command {
        Command::Image(image::Command::Build(_) | image::Command::Pin(_)) => true,
        Command::Cluster(Cluster::New(options)) => options.out.is_none(),
        Command::Rig(rig::Command::Up(invocation))
        | Command::Cluster(Cluster::Rig(rig::Command::Up(invocation))) => {
            invocation.options.has_own_image()
        }
        _ => false,
    }
}

fn note_hidden_clusters(local: &Path, state: &Path) {
    if std::fs::read_dir(state.join("clusters")).is_ok_and(|mut entries| entries.next().is_some()) {
        progress::note(format!(
            "podium: note: commands in this directory now use {}; pass --dir {} for your other clusters",
            local.display(),
            state.display()
        ));
    }
}
