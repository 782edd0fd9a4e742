"""The certificates with which the worker verifies its receiver and authenticates to it."""

from __future__ import annotations

import logging
import ssl
from pathlib import Path

_log = logging.getLogger("raftmq.queue")


class TlsFileError(ValueError):
    """The file that the command-line option `option` names is unreadable or invalid."""

    def __init__(self, option: str, path: Path | None, error: OSError, if_invalid: str) -> None:
        super().__init__(f"{path} cannot be read: {if_invalid if isinstance(error, ssl.SSLError) else error.strerror}")
        self.option = option


class TlsFiles:
    """Without `ca_file`, the system's CAs are trusted. Raises TlsFileError."""

    def __init__(self, ca_file: Path | None = None, client_cert_file: Path | None = None) -> None:
        self._ca_file = ca_file
        self._client_cert_file = client_cert_file
        self._is_reloadable = all(path.is_file() for path in (ca_file, client_cert_file) if path)  # a pipe is read once
        self._last_client_pem = self._read_client_pem()
        self._context = self._load()

    def current(self) -> ssl.SSLContext:
        """Load the files again if the client certificate has changed. While they are invalid, the previous ones stay in
        use.
        """
        if (pem := self._read_client_pem()) != self._last_client_pem:
            self._last_client_pem = pem
            try:
                self._context = self._load()
            except TlsFileError as error:
                _log.warning("%s; the previous certificate stays in use", error)
        return self._context

    def _read_client_pem(self) -> bytes | None:
        try:
            return self._client_cert_file.read_bytes() if self._client_cert_file and self._is_reloadable else None
        except OSError:
            return None

    def _load(self) -> ssl.SSLContext:
        try:
            context = ssl.create_default_context(cafile=self._ca_file)
        except OSError as error:
            raise TlsFileError("--ca-file", self._ca_file, error, "it holds no certificate in PEM format") from None
        try:
            if self._client_cert_file is not None:
                context.load_cert_chain(self._client_cert_file, password=b"")  # OpenSSL would otherwise prompt for one
        except OSError as error:
            needs = "it needs a certificate and its unencrypted key in PEM format"
            raise TlsFileError("--client-cert-file", self._client_cert_file, error, needs) from None
        return context
