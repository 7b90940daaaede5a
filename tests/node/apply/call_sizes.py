"""Records how much work each call of a function gets."""


def record_sizes(monkeypatch, owner, name, sizes, size_of):
    original = getattr(owner, name)

    def recording(*arguments, **options):
        sizes.append(size_of(*arguments))
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, recording)
