//! Random request IDs, for the template variable `$request_id`.

pub(crate) fn generate() -> Option<u128> {
    let random = ring::rand::generate(&ring::rand::SystemRandom::new()).ok()?;
    Some(u128::from_ne_bytes(random.expose()))
}
