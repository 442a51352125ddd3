//! Common parameters of the certificates that this program creates.

use std::{
    net::IpAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rcgen::{
    CertificateParams, DistinguishedName, DnType, IsCa, KeyUsagePurpose, SanType, SerialNumber,
    date_time_ymd,
};

/// One day.
pub const DAY: Duration = Duration::from_hours(24);
/// Time by which the validity starts in the past, because clocks differ.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_hours(1);
const SERIAL_BYTES: usize = 16;

/// Returns the parameters of a certificate that is valid from now until `not_after` and is not a
/// CA.
pub fn params(not_after: SystemTime) -> CertificateParams {
    let epoch = date_time_ymd(1970, 1, 1);
    let since = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut params = CertificateParams::default();
    params.not_before = epoch + since(SystemTime::now() - CLOCK_SKEW_MARGIN);
    params.not_after = epoch + since(not_after);
    params.distinguished_name = DistinguishedName::new();
    let organization = DnType::OrganizationName;
    params.distinguished_name.push(organization, "fated");
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    // The serial number must be unique: browsers reject duplicates, and revocation lists refer to
    // it.
    let mut serial = [0; SERIAL_BYTES];
    getrandom::fill(&mut serial).expect("the system has random numbers");
    // Makes the number positive and its first byte non-zero, so that it has a fixed length.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

/// Converts host names and IP addresses to subject alternative names.
pub fn names(hosts: &[String]) -> Result<Vec<SanType>, String> {
    let names = hosts.iter().map(|host| match host.parse::<IpAddr>() {
        Ok(address) => Ok(SanType::IpAddress(address)),
        Err(_) => Ok(SanType::DnsName(
            host.as_str().try_into().map_err(certificate_error)?,
        )),
    });
    names.collect()
}

/// Converts an error of the certificate library to a message.
pub fn certificate_error(error: rcgen::Error) -> String {
    format!("cannot generate a certificate: {error}")
}
