//! Finds out for `podium plan` whether an image can be pulled, with this machine's registry settings.

use podium_images::{Images, Reference, RegistryError, credentials_for};

use crate::BuiltInImage;

/// Returns why a pull of the image would fail. An overloaded registry says nothing about that, so it is no obstacle.
pub async fn find_pull_obstacle(
    images: &Images,
    image: &str,
    credentials: &[String],
) -> Option<String> {
    if BuiltInImage::is_named_by(image) {
        return None;
    }
    let reference = match image.parse::<Reference>() {
        Ok(reference) => reference,
        Err(error) => return Some(error.to_string()),
    };
    // Every machine gets a copy of a loaded image, and a Node lists only its largest images.
    if images.get(&reference).is_some() {
        return None;
    }
    let logins = credentials_for(credentials, &reference);
    let attempts = if logins.is_empty() { vec![None] } else { logins.iter().map(Some).collect() };
    let mut obstacle = None;
    for login in attempts {
        let error = images.look_up(&reference, login).await.err()?;
        if matches!(error.last_registry_error(), Some(RegistryError::Busy { .. })) {
            return None;
        }
        obstacle = Some(error.to_string());
    }
    obstacle
}
