"""The v2 API in the apply process: the key tree, its event window, users and roles. Imported at first use."""
