//! Continuous backups in object storage.
