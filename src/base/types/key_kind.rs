//! The kind of a key, by which keys are counted and compared.

/// Where Kubernetes keeps everything, with the kind as the next part of a key.
pub const REGISTRY: &[u8] = b"/registry/";

/// Kinds that are told apart; the keys of further ones count as others.
pub const KINDS_MAX: usize = 200;

/// The first part of a key with its slash; of Kubernetes' keys, up to the resource. Empty if it has
/// no such part.
pub fn kind_of(key: &[u8]) -> &[u8] {
    let part_from = |start: usize| {
        let slash = key.get(start..)?.iter().position(|byte| *byte == b'/')?;
        Some(&key[..=start + slash])
    };
    if !key.starts_with(REGISTRY) {
        return part_from(1).unwrap_or_default();
    }
    let first = part_from(REGISTRY.len()).unwrap_or_default();
    // Custom resources are below their group, whose name has a dot.
    if first.contains(&b'.') { part_from(first.len()).unwrap_or_default() } else { first }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_a_resource_of_kubernetes_or_the_first_part_of_a_key() {
        for (key, expected) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("/registry/example.com/widgets/default/w", "/registry/example.com/widgets/"),
            ("/registry/health", ""),
            ("/app/config/colour", "/app/"),
            ("services/web", "services/"),
            ("compact_rev_key", ""),
            ("/", ""),
            ("", ""),
        ] {
            assert_eq!(kind_of(key.as_bytes()), expected.as_bytes(), "{key}");
        }
    }
}
