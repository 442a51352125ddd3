//! RSA signatures with keys of any length, through the C interface of AWS-LC.
//!
//! `aws-lc-rs` offers only keys of at least 2,048 bits. Its C library signs with shorter ones too,
//! in a time that does not depend on the private key.

use std::{ffi::c_int, mem::MaybeUninit, ptr::NonNull, slice};

use aws_lc_sys as sys;

/// Encoding of a digest in a signature.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RsaPadding {
    /// PKCS #1, version 1.5.
    Pkcs1,
    /// PSS with a salt of the length of the digest.
    Pss,
}

/// A public RSA key, with or without its private part.
#[derive(Debug)]
pub struct RsaKey(NonNull<sys::RSA>);

// SAFETY: the key belongs to no thread.
unsafe impl Send for RsaKey {}
// SAFETY: AWS-LC allows concurrent signatures and verifications with one key.
unsafe impl Sync for RsaKey {}

impl RsaKey {
    /// Parses a public key in PKCS #1 format.
    pub fn from_public_pkcs1(der: &[u8]) -> Option<Self> {
        sys::init();
        // SAFETY: the function reads `der` within its length.
        Self::own(unsafe { sys::RSA_public_key_from_bytes(der.as_ptr(), der.len()) })
    }

    /// Parses and validates a private key in PKCS #1 format.
    pub fn from_private_pkcs1(der: &[u8]) -> Option<Self> {
        sys::init();
        // SAFETY: the function reads `der` within its length.
        Self::own(unsafe { sys::RSA_private_key_from_bytes(der.as_ptr(), der.len()) })
    }

    /// Parses and validates a private key in PKCS #8 format.
    pub fn from_private_pkcs8(der: &[u8]) -> Option<Self> {
        sys::init();
        let mut reader = MaybeUninit::uninit();
        // SAFETY: `CBS_init` initializes the reader, which `der` outlives. `EVP_PKEY_get1_RSA` adds
        // a reference to the inner key, and `EVP_PKEY_free` accepts a null pointer.
        Self::own(unsafe {
            sys::CBS_init(reader.as_mut_ptr(), der.as_ptr(), der.len());
            let outer = sys::EVP_parse_private_key(reader.as_mut_ptr());
            let inner = match !outer.is_null() && sys::EVP_PKEY_id(outer) == sys::EVP_PKEY_RSA {
                true => sys::EVP_PKEY_get1_RSA(outer),
                false => std::ptr::null_mut(),
            };
            sys::EVP_PKEY_free(outer);
            inner
        })
    }

    /// Takes over one reference to a key, or the null pointer of a failed call.
    fn own(key: *mut sys::RSA) -> Option<Self> {
        succeeded(c_int::from(!key.is_null()));
        NonNull::new(key).map(Self)
    }

    /// Returns the length of the modulus in bits.
    pub fn bits(&self) -> usize {
        // SAFETY: the key is valid until the drop.
        unsafe { sys::RSA_bits(self.0.as_ptr()) as usize }
    }

    /// Returns the public key in PKCS #1 format.
    pub fn public_pkcs1(&self) -> Option<Vec<u8>> {
        let (mut bytes, mut length) = (std::ptr::null_mut(), 0);
        // SAFETY: on success, `bytes` is an allocation of AWS-LC with `length` initialized bytes.
        unsafe {
            let status = sys::RSA_public_key_to_bytes(&mut bytes, &mut length, self.0.as_ptr());
            let der = succeeded(status).then(|| slice::from_raw_parts(bytes, length).to_vec());
            sys::OPENSSL_free(bytes.cast());
            der
        }
    }

    /// Signs a digest of SHA-256, SHA-384 or SHA-512. Returns `None` if the key has no private
    /// part, or is too short for the digest.
    pub fn sign(&self, padding: RsaPadding, digest: &[u8]) -> Option<Vec<u8>> {
        let (id, hash) = hash_function(digest)?;
        let mut signature = vec![0; self.bits().div_ceil(8)];
        let (key, out, size) = (self.0.as_ptr(), signature.as_mut_ptr(), signature.len());
        let (digest, length) = (digest.as_ptr(), digest.len());
        // SAFETY: a signature has the length of the modulus, as `signature` has.
        let status = unsafe {
            match padding {
                RsaPadding::Pkcs1 => sys::RSA_sign(id, digest, length, out, &mut 0, key),
                RsaPadding::Pss => {
                    sys::RSA_sign_pss_mgf1(key, &mut 0, out, size, digest, length, hash, hash, SALT)
                }
            }
        };
        succeeded(status).then_some(signature)
    }

    /// Returns true if `signature` is valid for a digest of SHA-256, SHA-384 or SHA-512.
    pub fn verifies(&self, padding: RsaPadding, digest: &[u8], signature: &[u8]) -> bool {
        let Some((id, hash)) = hash_function(digest) else {
            return false;
        };
        let (key, given, size) = (self.0.as_ptr(), signature.as_ptr(), signature.len());
        let (digest, length) = (digest.as_ptr(), digest.len());
        // SAFETY: the functions read both slices within their lengths.
        succeeded(unsafe {
            match padding {
                RsaPadding::Pkcs1 => sys::RSA_verify(id, digest, length, given, size, key),
                RsaPadding::Pss => {
                    sys::RSA_verify_pss_mgf1(key, digest, length, hash, hash, SALT, given, size)
                }
            }
        })
    }
}

impl Drop for RsaKey {
    fn drop(&mut self) {
        // SAFETY: this value owns one reference.
        unsafe { sys::RSA_free(self.0.as_ptr()) }
    }
}

const SALT: c_int = sys::RSA_PSS_SALTLEN_DIGEST;

/// Returns the number and the description of the SHA-2 function with digests of this length.
fn hash_function(digest: &[u8]) -> Option<(c_int, *const sys::EVP_MD)> {
    // SAFETY: the functions return pointers to static data.
    unsafe {
        match digest.len() {
            32 => Some((sys::NID_sha256, sys::EVP_sha256())),
            48 => Some((sys::NID_sha384, sys::EVP_sha384())),
            64 => Some((sys::NID_sha512, sys::EVP_sha512())),
            _ => None,
        }
    }
}

/// Returns true if a call has succeeded. Otherwise removes its errors from the thread's queue.
fn succeeded(status: c_int) -> bool {
    if status != 1 {
        // SAFETY: the function has no preconditions.
        unsafe { sys::ERR_clear_error() }
    }
    status == 1
}
