//! Groups keys into kinds by prefix, for statistics and consistency checks.

/// Kubernetes' key prefix. The next path segment is the resource.
pub const REGISTRY: &[u8] = b"/registry/";

/// Maximum number of distinct kinds. Further keys are grouped as "other".
pub const KINDS_MAX: usize = 200;

/// Returns the key's first path segment including its slash, or for Kubernetes keys the prefix
/// through the resource. Returns an empty slice if there is none.
pub fn kind_of(key: &[u8]) -> &[u8] {
    let prefix_at = |start: usize| {
        let slash = key.get(start..)?.iter().position(|byte| *byte == b'/')?;
        Some(&key[..=start + slash])
    };
    if !key.starts_with(REGISTRY) {
        return prefix_at(1).unwrap_or_default();
    }
    let first = prefix_at(REGISTRY.len()).unwrap_or_default();
    // Custom resources are nested under their API group, whose name contains a dot.
    if first.contains(&b'.') { prefix_at(first.len()).unwrap_or_default() } else { first }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_is_resource_or_first_segment() {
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
