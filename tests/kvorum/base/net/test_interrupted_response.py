"""Ctrl-C may arrive while the HTTP client creates a response."""

from unittest.mock import Mock

import pytest

from kvorum.base.net.http import Connection


def test_response_can_be_closed_after_an_interrupted_constructor():
    response = Connection.response_class.__new__(Connection.response_class)
    with pytest.raises(KeyboardInterrupt):
        response.__init__(Mock(makefile=Mock(side_effect=KeyboardInterrupt)))
    response.close()
    assert response.closed
