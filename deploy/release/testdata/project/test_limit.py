import tkcoord


def test_limit(tkcoord_node):
    client = tkcoord.Client()
    assert [client.check("reports", "ann").allowed for _ in range(3)] == [True, True, False]
