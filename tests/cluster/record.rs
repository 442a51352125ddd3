//! `fatedctl record`.
