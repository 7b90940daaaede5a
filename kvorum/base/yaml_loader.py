"""The YAML loader of the member's configuration file and the proxy's namespaces file."""

from yaml import SafeLoader


class TabLoader(SafeLoader):
    """A YAML loader that accepts tabs between tokens, as the specification allows. Indentation needs spaces."""

    def scan_to_next_token(self) -> None:
        super().scan_to_next_token()
        while self.peek() == "\t" and (self.flow_level or not self.allow_simple_key):
            self.forward()
            super().scan_to_next_token()
