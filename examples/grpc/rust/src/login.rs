//! TLS and a password, from the variables RAFTMQ_TLS, RAFTMQ_USER and RAFTMQ_PASSWORD_FILE.

use std::error::Error;
use std::{env, fs};

use base64::prelude::{BASE64_STANDARD, Engine};
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

#[derive(Default)]
pub struct Login {
    tls: Option<ClientTlsConfig>,
    authorization: Option<AsciiMetadataValue>,
}

impl Login {
    pub fn from_environment() -> Result<Self, Box<dyn Error>> {
        if variable("RAFTMQ_TLS").is_none() {
            return Ok(Self::default());
        }
        // The file holds the certificate authorities, after the client's key and certificate if it has any.
        let pem = read_file("RAFTMQ_TLS")?;
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&pem));
        if pem.contains("PRIVATE KEY") {
            tls = tls.identity(Identity::from_pem(&pem, &pem));
        }
        let mut authorization = None;
        if let Some(user) = variable("RAFTMQ_USER") {
            let text = read_file("RAFTMQ_PASSWORD_FILE")?;
            let password = text.lines().next().unwrap_or_default();
            authorization = Some(format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))).parse()?);
        }
        Ok(Self { tls: Some(tls), authorization })
    }

    pub fn connect(&self, address: &str) -> Result<Channel, tonic::transport::Error> {
        let endpoint = match &self.tls {
            Some(tls) => Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls.clone())?,
            None => Endpoint::from_shared(format!("http://{address}"))?,
        };
        Ok(endpoint.connect_lazy())
    }

    pub fn authorize<Q>(&self, request: &mut Request<Q>) {
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads the file that a variable names, without a byte order mark.
fn read_file(name: &str) -> Result<String, String> {
    let path = variable(name).ok_or(format!("{name} must name a file"))?;
    let text = fs::read_to_string(&path).map_err(|error| format!("{path} cannot be read: {error}"))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}
