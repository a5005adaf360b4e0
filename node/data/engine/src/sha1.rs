//! SHA-1 (FIPS 180-4), for digests that must match Valkey's. Not for security purposes.

use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

/// Returns the SHA-1 hash of `data`.
pub fn sha1(data: &[u8]) -> [u8; 20] {
    sha1_of_parts([data])
}

/// Returns the SHA-1 hash of the concatenation of `parts`.
pub fn sha1_of_parts(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> [u8; 20] {
    let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for part in parts {
        context.update(part.as_ref());
    }
    let mut hash = [0; 20];
    hash.copy_from_slice(context.finish().as_ref());
    hash
}

#[cfg(test)]
mod tests {
    use super::sha1;

    fn hex(data: &[u8]) -> String {
        sha1(data).iter().map(|b| format!("{b:02x}")).collect()
    }

    #[test]
    fn standard_vectors() {
        assert_eq!(hex(b""), "da39a3ee5e6b4b0d3255bfef95601890afd80709");
        assert_eq!(hex(b"abc"), "a9993e364706816aba3e25717850c26c9cd0d89d");
        assert_eq!(
            hex(b"abcdbcdecdefdefgefghfghighijhijkijkljklmklmnlmnomnopnopq"),
            "84983e441c3bd26ebaae4aa1f95129e5e54670f1"
        );
        assert_eq!(
            hex(&vec![b'a'; 1_000_000]),
            "34aa973cd4c4daa4f61eeb2bdbad27316534016f"
        );
    }
}
