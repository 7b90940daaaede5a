"""A site with an operator's own CA for agents."""

from kvorum import TLS
from tests.identities.site import Site
from tests.kvorum.base.wire.tls.matrix import IS_CA, Case, sign


class AgentSite(Site):
    def replace_ca(self):
        self.ca, self.ca_file = sign(None, "agents", IS_CA), self.directory / "agent-ca.pem"
        self.ca_file.write_text(self.ca.certificate_pem)
        self.flags = {"agent-ca-file": str(self.ca_file), "agent-name-prefix": "agent-"}

    def agent(self, name, *extensions, uris=(), chain=()):
        leaf = sign((*chain, self.ca)[0], name, *extensions, hosts=uris)
        certificate, key, _ = Case([leaf, *chain], []).write(self.directory / str(leaf.certificate.serial_number))
        return TLS(self.tls("root").ca, certificate, key)
