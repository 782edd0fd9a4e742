// TLS and a password, from the variables RAFTMQ_TLS, RAFTMQ_USER and RAFTMQ_PASSWORD_FILE.
#pragma once

#include <absl/strings/escaping.h>
#include <absl/strings/strip.h>
#include <grpcpp/grpcpp.h>

#include <cstdlib>
#include <fstream>
#include <iterator>
#include <memory>
#include <stdexcept>
#include <string>

struct Login {
  std::shared_ptr<grpc::ChannelCredentials> credentials;
  std::string authorization;  // the metadata for each call, if any
};

inline std::string variable(const char* name) {
  const char* value = std::getenv(name);
  return value ? value : "";
}

// Reads the file that a variable names, without a byte order mark.
inline std::string read_file(const char* name) {
  std::ifstream file(variable(name), std::ios::binary);
  if (!file) throw std::runtime_error(std::string(name) + " must name a readable file");
  const std::string text(std::istreambuf_iterator<char>(file), {});
  return std::string(absl::StripPrefix(text, "\xEF\xBB\xBF"));
}

inline Login login_from_environment() {
  if (variable("RAFTMQ_TLS").empty()) return {grpc::InsecureChannelCredentials(), ""};
  // The file holds the certificate authorities, after the client's key and certificate if it has any.
  grpc::SslCredentialsOptions tls;
  tls.pem_root_certs = read_file("RAFTMQ_TLS");
  if (tls.pem_root_certs.find("PRIVATE KEY") != std::string::npos)
    tls.pem_private_key = tls.pem_cert_chain = tls.pem_root_certs;
  if (variable("RAFTMQ_USER").empty()) return {grpc::SslCredentials(tls), ""};
  const std::string text = read_file("RAFTMQ_PASSWORD_FILE");
  const std::string password = text.substr(0, text.find_first_of("\r\n"));
  return {grpc::SslCredentials(tls), "Basic " + absl::Base64Escape(variable("RAFTMQ_USER") + ":" + password)};
}
