//! Encryption of the cluster's CA key and of backups at rest, with a passphrase that is stored separately.
//!
//! PBKDF2-HMAC-SHA256 derives a key from the passphrase, and ChaCha20-Poly1305 encrypts with it. Both come from ring.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::{fs, io};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hmac, pbkdf2};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Number of PBKDF2 rounds that OWASP recommends for SHA-256 (2023).
const ROUNDS: u32 = 600_000;
/// Number of rounds for new files, which record it. Tests start hundreds of clusters, so their debug builds use fewer.
const SEALING_ROUNDS: u32 = if cfg!(all(feature = "testing", debug_assertions)) { 1000 } else { ROUNDS };
/// Maximum number of PBKDF2 rounds that a file may specify. The limit is needed because the rounds run before the file is
/// authenticated.
const ROUNDS_MAX: u32 = 10_000_000;
const PASSPHRASE_BYTES_MAX: u64 = 1024;
const GENERATED_BYTES: usize = 32;

/// The passphrase that a secret is encrypted with.
#[derive(derive_more::Debug)]
#[debug("Passphrase(..)")]
pub struct Passphrase(Vec<u8>);

/// A secret that is encrypted with a passphrase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    rounds: u32,
    salt: [u8; 16],
    nonce: [u8; 12],
    bytes: Vec<u8>,
}

/// A key for data that is too large to be [`Sealed`] each time. Equal data has equal ciphertexts, which incremental backups need:
/// the nonce is a MAC of the data, as in SIV mode.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("DataKey(..)")]
pub struct DataKey([u8; 32]);

/// Reason why a secret cannot be encrypted or decrypted.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum SealError {
    #[error("cannot use the passphrase file {}: {source}", path.display())]
    Passphrase { path: PathBuf, source: io::Error },
    #[error("the passphrase in {} is shorter than 16 bytes", path.display())]
    Short { path: PathBuf },
    #[error("cannot decrypt the CA key: wrong passphrase")]
    Wrong,
    #[error("the encrypted CA key is corrupt")]
    Damaged,
    #[error("cannot get random numbers from the operating system")]
    NoRandomness,
}

impl SealError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Passphrase { .. } => {
                "pass the file with --ca-passphrase-file or --join-secret-file, and make it readable only by the node's user"
            }
            Self::Short { .. } => "use the file that `farfork cluster init` wrote, or a passphrase of at least 16 bytes",
            Self::Wrong => "copy the passphrase file from the node on which the cluster was created",
            Self::Damaged => "restore ca.sealed from another voter's data directory",
            Self::NoRandomness => "check that the getrandom system call works on this host, then retry",
        }
    }
}

impl Passphrase {
    /// Reads a passphrase from a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if the passphrase is shorter than 16 bytes.
    pub fn read(path: &Path) -> Result<Self, SealError> {
        let failed = |source| SealError::Passphrase { path: path.to_owned(), source };
        let mut text = String::new();
        io::Read::read_to_string(&mut io::Read::take(fs::File::open(path).map_err(failed)?, PASSPHRASE_BYTES_MAX), &mut text)
            .map_err(failed)?;
        Self::of(&text).ok_or_else(|| SealError::Short { path: path.to_owned() })
    }

    /// Returns the passphrase in a text, or `None` if it is shorter than 16 bytes.
    #[must_use]
    pub fn of(text: &str) -> Option<Self> {
        Some(Self(text.trim().as_bytes().to_vec())).filter(|passphrase| passphrase.0.len() >= 16)
    }

    /// Returns the passphrase without a byte order mark, as a program that reads its file as text gets it.
    #[must_use]
    pub fn without_byte_order_mark(self) -> Self {
        Self(self.0.strip_prefix("\u{FEFF}".as_bytes()).map_or_else(|| self.0.clone(), |rest| rest.trim_ascii().to_vec()))
    }

    /// Reads the passphrase, or generates a random one and writes it to the file with mode 0600. Also returns whether it is
    /// new.
    ///
    /// # Errors
    /// Fails like [`Self::read`], or if the file cannot be created.
    pub fn read_or_generate(path: &Path) -> Result<(Self, bool), SealError> {
        if path.exists() {
            return Ok((Self::read(path)?, false));
        }
        let failed = |source| SealError::Passphrase { path: path.to_owned(), source };
        let mut random_bytes = [0; GENERATED_BYTES];
        SystemRandom::new().fill(&mut random_bytes).map_err(|_| SealError::NoRandomness)?;
        let text = hex::encode(random_bytes);
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory).map_err(failed)?;
        }
        let mut options = fs::File::options();
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.write(true).create_new(true).open(path).map_err(failed)?;
        io::Write::write_all(&mut file, format!("{text}\n").as_bytes()).and_then(|()| file.sync_all()).map_err(failed)?;
        Ok((Self(text.into_bytes()), true))
    }

    /// Derives the key with which nodes prove to each other that they know the passphrase.
    pub(crate) fn join_key(&self) -> hmac::Key {
        let mut key = [0; 32];
        let rounds = NonZeroU32::new(ROUNDS).expect("there are rounds");
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, b"farfork join secret", &self.0, &mut key);
        hmac::Key::new(hmac::HMAC_SHA256, &key)
    }

    fn key(&self, salt: &[u8], rounds: u32) -> Result<LessSafeKey, SealError> {
        let rounds = NonZeroU32::new(rounds).filter(|rounds| rounds.get() <= ROUNDS_MAX).ok_or(SealError::Damaged)?;
        let mut key = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, &self.0, &mut key);
        Ok(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the key has 32 bytes")))
    }
}

impl Sealed {
    /// Encrypts a secret.
    ///
    /// # Errors
    /// [`SealError::NoRandomness`] if no salt or nonce can be generated.
    pub fn seal(secret: &[u8], passphrase: &Passphrase) -> Result<Self, SealError> {
        let (mut salt, mut nonce, mut bytes) = ([0; 16], [0; 12], secret.to_vec());
        let random = SystemRandom::new();
        random.fill(&mut salt).and_then(|()| random.fill(&mut nonce)).map_err(|_| SealError::NoRandomness)?;
        let key = passphrase.key(&salt, SEALING_ROUNDS)?;
        let nonce_of = Nonce::assume_unique_for_key(nonce);
        key.seal_in_place_append_tag(nonce_of, Aad::empty(), &mut bytes).map_err(|_| SealError::NoRandomness)?;
        Ok(Self { rounds: SEALING_ROUNDS, salt, nonce, bytes })
    }

    /// Decrypts the secret.
    ///
    /// # Errors
    /// [`SealError::Wrong`] if the passphrase is wrong, or if the ciphertext was changed.
    pub fn open(&self, passphrase: &Passphrase) -> Result<Vec<u8>, SealError> {
        let key = passphrase.key(&self.salt, self.rounds)?;
        let mut bytes = self.bytes.clone();
        let nonce = Nonce::assume_unique_for_key(self.nonce);
        let opened = key.open_in_place(nonce, Aad::empty(), &mut bytes).map_err(|_| SealError::Wrong)?;
        Ok(opened.to_vec())
    }

    /// Encodes the encrypted secret for storage.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("serialization cannot fail")
    }

    /// Decodes an encrypted secret.
    ///
    /// # Errors
    /// [`SealError::Damaged`] if the bytes are malformed.
    pub fn from_bytes(bytes: impl AsRef<[u8]>) -> Result<Self, SealError> {
        match postcard::take_from_bytes(bytes.as_ref()) {
            Ok((sealed, [])) => Ok(sealed),
            _ => Err(SealError::Damaged),
        }
    }
}

impl DataKey {
    /// Derives the key of one object from a random secret.
    #[must_use]
    pub fn derive(secret: &[u8], object: &[u8]) -> Self {
        Self(mac(secret, object))
    }

    /// Returns the ciphertext, followed by its nonce.
    ///
    /// # Panics
    /// If the data is larger than 256 GiB.
    #[must_use]
    pub fn encrypt(&self, data: &[u8]) -> Vec<u8> {
        let tag = mac(&mac(&self.0, b"nonce"), data);
        let nonce: [u8; NONCE_LEN] = std::array::from_fn(|index| tag[index]);

        let mut bytes = data.to_vec();
        let sealed = self.cipher().seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes);
        sealed.expect("the data is within the cipher's limit");
        bytes.extend_from_slice(&nonce);
        bytes
    }

    /// Returns the data, or `None` if it has another key or was changed.
    #[must_use]
    pub fn decrypt(&self, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = bytes.split_off(bytes.len().checked_sub(NONCE_LEN)?);
        let nonce = Nonce::try_assume_unique_for_key(&nonce).ok()?;

        let length = self.cipher().open_in_place(nonce, Aad::empty(), &mut bytes).ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &mac(&self.0, b"cipher")).expect("the key has 32 bytes"))
    }
}

fn mac(key: &[u8], data: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data);
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_key_repeats_its_ciphertexts_and_detects_changes() {
        let key = DataKey::derive(b"secret", b"one");
        let encrypted = key.encrypt(b"API_KEY=sk-1");
        assert!(!encrypted.windows(4).any(|window| window == b"sk-1"));
        assert_eq!(encrypted, key.encrypt(b"API_KEY=sk-1"));
        assert_ne!(encrypted[..8], key.encrypt(b"API_KEY=sk-2")[..8], "a nonce was used twice");

        assert_eq!(key.decrypt(encrypted.clone()).unwrap(), b"API_KEY=sk-1");
        assert_eq!(key.decrypt(encrypted[1..].to_vec()), None);
        assert_eq!(key.decrypt(Vec::new()), None);
        assert_eq!(DataKey::derive(b"secret", b"other").decrypt(encrypted), None);
    }

    #[test]
    fn only_the_right_passphrase_decrypts() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("etc/passphrase");
        let (passphrase, is_new) = Passphrase::read_or_generate(&path).unwrap();
        assert!(is_new && !Passphrase::read_or_generate(&path).unwrap().1);
        let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&path).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        let sealed = Sealed::seal(b"the key", &passphrase).unwrap();
        assert!(!sealed.to_bytes().windows(7).any(|window| window == b"the key"));
        let read = Sealed::from_bytes(sealed.to_bytes()).unwrap();
        assert_eq!(read.open(&Passphrase::read(&path).unwrap()).unwrap(), b"the key");
        assert!(matches!(read.open(&Passphrase(b"another passphrase".to_vec())), Err(SealError::Wrong)));
        let changed = Sealed { bytes: read.bytes.iter().map(|byte| byte ^ 1).collect(), ..read.clone() };
        assert!(matches!(changed.open(&passphrase), Err(SealError::Wrong)));
        assert!(matches!(Sealed { rounds: u32::MAX, ..read }.open(&passphrase), Err(SealError::Damaged)));
        assert!(matches!(Sealed::from_bytes(b"x"), Err(SealError::Damaged)));
        fs::write(&path, "short").unwrap();
        assert!(matches!(Passphrase::read(&path), Err(SealError::Short { .. })));
    }
}
